"""Helpers for tests of the SDK and its Django integration."""
