"""Runs handlers in threads, coroutines and child processes."""
