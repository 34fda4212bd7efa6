"""The `kvnode` program: its command line, process lifecycle, systemd integration and exit codes."""
