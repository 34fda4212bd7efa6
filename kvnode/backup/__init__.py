"""Backups: a cut of a running cluster, what is left of a dead one, and a new one from either. See docs/backup.md."""
