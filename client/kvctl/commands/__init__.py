"""The kvctl commands, one module per group. Each command returns a `Result` for `kvctl.cli` to print."""
