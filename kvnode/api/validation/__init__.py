"""Validates the requests of clients and peers."""
