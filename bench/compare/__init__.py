"""Compares Orbit with other task queues on this machine. docs/reference/benchmarks.md has the method."""
