"""Code that the server, the SDK and kvctl share. This package is not a public API."""

__version__ = "0.3.0"
