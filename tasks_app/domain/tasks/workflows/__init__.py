"""The steps, waits, signals and children of a task."""
