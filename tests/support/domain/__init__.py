"""Helpers for tests of the task domain."""
