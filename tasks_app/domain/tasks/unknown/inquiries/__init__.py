"""Resolves UNKNOWN tasks without an operator. See docs/internals/decisions/inquiries.md."""
