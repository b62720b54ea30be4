"""Admin pages of applications, namespaces, queues, credentials and webhooks."""
