"""Rules about submissions, attempts and retries. This package does no I/O."""
