"""Compares Orbit with other task queues on this machine. Run `make compare`; docs/performance.md has the method."""
