"""What people type: a file a group. A command asks, computes, and returns what it has to show; `kvctl.cli.options` prints it."""
