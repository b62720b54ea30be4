"""Tells operators what a worker does: log events, JSON output and liveness."""
