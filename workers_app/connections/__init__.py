"""Serves a worker's connection: its messages, the attempts that it owns and their database transactions."""
