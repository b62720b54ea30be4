"""Detects and replaces useless connections to the databases of a Django project, without importing Django.

A *connection* is Django's object for a database, and a *session* is the driver's connection inside it. Start with
`django_connections.py` and `guard.py`.
"""
