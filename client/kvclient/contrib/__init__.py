"""Adapters for Python frameworks. Each module needs the extra that installs its framework."""
