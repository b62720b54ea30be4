"""Helpers for tests of worker sessions and scheduling."""
