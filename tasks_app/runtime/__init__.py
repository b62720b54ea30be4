"""What a process needs to run database work: thread pools, periodic loops, hints and readiness checks."""
