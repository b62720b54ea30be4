"""A Django project of release 2.0.0, with workflows that enqueue calls, and an outbox with commands and positions."""
