"""Authentication and access control: TLS, tokens, roles and the audit log. See docs/security.md."""
