"""Parsers and schemas for the HTTP API and the protocols. This package does no I/O.

A *path* locates a value in a JSON document for error messages, as in `items[3].task`. The path "" is the document.
"""
