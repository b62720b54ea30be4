"""Tells people about unknown outcomes, dead letters and stalled queues."""
