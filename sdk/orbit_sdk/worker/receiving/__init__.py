"""Pauses the intake, starts handlers, and collects their outcomes."""
