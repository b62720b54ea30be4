"""Answers questions about tasks and their events for the API, the admin site and workers."""
