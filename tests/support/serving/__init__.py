"""Helpers for tests of a running node."""
