"""Reads the `ORBIT_*` settings and configures databases, logging and tracing."""
