"""Reads the parts of a request: its ID, headers, query parameters and cursors.

A *position* here says where the next page of a list starts. In the event feed, it is a number that each event gets some
time after its commit.
"""
