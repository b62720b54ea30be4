"""Resolves tasks whose outcome is UNKNOWN, by asking a worker or by an operator's decision."""
