"""Reads the `ORBIT_*` settings and configures databases, logging and tracing.

Each setting has a `Kind`, which parses its text and describes what is valid. A parser raises a bare ValueError, so that
all messages read alike, or InvalidValue if it can also say what to change.
"""
