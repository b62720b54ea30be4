"""Compares Orbit's server with Temporal's development server."""
