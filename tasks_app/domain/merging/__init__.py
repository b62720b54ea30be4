"""Merges the calls that share a unique key or a debounce key into one task (docs/internals/decisions/keys.md).

A unique key allows one unfinished task, which *holds* it. Later submissions *join* that task: they get its receipt, and
add no task. A task is *stopping* while it runs although it was canceled.
"""
