"""Reads the parts of a request: its ID, headers, query parameters and cursors.

A cursor's *position* says where the next page of a list starts.
"""
