"""Helpers for tests of operation intents."""
