"""Who calls, and what they may do: certificates, tokens, roles, the audit log. See docs/security.md."""
