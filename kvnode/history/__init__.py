"""A node's record of its past measurements and traces (ADR 42). No guarantee about data depends on it."""
