"""Runs the examples of the guides."""
