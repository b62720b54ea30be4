"""Tenants: applications, namespaces, queues and credentials."""
