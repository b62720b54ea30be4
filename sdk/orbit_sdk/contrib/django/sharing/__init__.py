"""How Orbit's threads and a project's instances share its database: leases, heartbeats and connections."""
