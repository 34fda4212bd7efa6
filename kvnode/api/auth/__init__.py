"""Authenticates and authorizes each call before a service receives it."""
