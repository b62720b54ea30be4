"""Parsers and schemas for the HTTP API and the protocols. This package does no I/O."""
