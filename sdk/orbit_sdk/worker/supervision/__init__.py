"""Runs several worker processes, and replaces those that reach a limit or crash."""
