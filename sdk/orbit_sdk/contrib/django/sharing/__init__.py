"""How Orbit's threads and a project's instances share its database: leases, heartbeats and connections.

A *lease* here chooses the process that does a job which all instances share. It is not the lease of an attempt.
"""
