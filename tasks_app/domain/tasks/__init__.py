"""The lifecycle of a task, from acceptance to its final state. Each operation has its own module."""
