"""Identifies callers and throttles those that overload a node."""
