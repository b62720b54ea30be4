"""Detects and replaces useless connections to the databases of a Django project, without importing Django."""
