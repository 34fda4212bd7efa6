"""Backups of a running cluster, salvage of a lost one, and restore. See docs/backup.md."""
