"""The `kvnode doctor` command, which checks everything that a node depends on, whether or not it is running.

Each check is a small function that returns findings. Checks change nothing, do not disturb a running node,
and report problems as findings instead of raising.
"""
