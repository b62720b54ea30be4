"""Decides when a worker stops, drains it, and lets its process exit."""
