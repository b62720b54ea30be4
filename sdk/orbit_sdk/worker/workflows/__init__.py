"""Lets a task continue across attempts: steps, waits, child tasks and reconciling. Start with `steps.py`."""
