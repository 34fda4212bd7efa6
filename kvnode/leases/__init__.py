"""Grants, renews, revokes and expires leases."""
