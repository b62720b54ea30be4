"""Locks and reads the rows of tasks, and the small tables and indexes beside them. Nothing here changes a state."""
