"""Merges the calls that share a unique key or a debounce key into one task (docs/internals/decisions/keys.md)."""
