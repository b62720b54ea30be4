"""Reads the parts of a request: its ID, headers, query parameters and cursors."""
