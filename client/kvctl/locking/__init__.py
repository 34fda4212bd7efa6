"""Runs and supervises the command of `kvctl lock`."""
