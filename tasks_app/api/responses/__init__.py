"""Builds responses: the envelope, errors, and the JSON documents of domain objects."""
