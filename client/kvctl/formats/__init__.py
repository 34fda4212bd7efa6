"""File formats that kvctl reads and writes."""
