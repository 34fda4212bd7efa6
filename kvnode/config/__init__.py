"""A node's configuration: the settings, their validation, and the sources that values are read from."""
