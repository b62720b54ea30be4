"""How a project's backends, instances and threads share its database: destinations, job leases and connections."""
