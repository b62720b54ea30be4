"""Detects and replaces useless connections to the databases of a Django project, without importing Django.

A *connection* is Django's object for a database. Here, a *session* is the driver's connection inside it. A session is
*useless* if it is closed, never responds again, or leads to a server that is now read-only. Each connection's *guard*
replaces such sessions. To *cut* a call of the driver is to shut down its socket. *Own statements* are those that Orbit
runs, as opposed to the project's.
"""
