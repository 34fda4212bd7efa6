"""Sends and receives the messages that nodes exchange."""
