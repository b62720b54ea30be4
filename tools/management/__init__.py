"""Management commands for development, available only in a checkout."""
