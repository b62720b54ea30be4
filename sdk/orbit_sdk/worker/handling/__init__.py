"""What a handler works with: its context, steps, children and log."""
