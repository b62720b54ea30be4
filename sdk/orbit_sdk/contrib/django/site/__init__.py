"""Shows Orbit to the project's users: a reverse proxy for a node's admin site, and task states for the outbox."""
