"""Keeps tasks that share a sequence key or a unique key from overlapping or overtaking each other.

The tasks of a sequence run one at a time, in order. Every task *behind* the head is SCHEDULED for `NEVER_AT`. A head
that fails keeps its place and so *halts* the sequence, unless it was submitted to let the sequence continue. A task is
*stopping* while it runs although it was canceled. A *late attempt* still runs after its lease has expired.
"""
