"""The kvctl command-line tool, including the local playground and the demo.

kvctl never runs inside a server. It uses the public API, and starts playground nodes as separate processes.
"""
