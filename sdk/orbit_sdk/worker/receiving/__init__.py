"""Asks for tasks, starts their attempts, and collects what their handlers report."""
