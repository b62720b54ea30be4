"""Keeps tasks that share a sequence key or a unique key from overlapping or overtaking each other."""
