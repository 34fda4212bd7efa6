"""Builds the documentation site. See docs/adr/0028-documentation-site.md."""
