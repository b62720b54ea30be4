"""Serves a worker's connection: its messages, the attempts that it holds and their database transactions."""
