"""Helpers for tests of the admin."""
