"""Options, output, progress and errors that all commands share."""
