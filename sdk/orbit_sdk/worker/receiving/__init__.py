"""Pauses the intake of tasks, starts handlers, and collects their outcomes.

Everything here runs in the connection's event loop, except the methods that are marked for other threads.
"""
