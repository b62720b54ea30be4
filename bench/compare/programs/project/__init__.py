"""The Django project in which the Django queues run."""
