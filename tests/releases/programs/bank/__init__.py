"""A Django project with the README's setup, and the atomic, reconcile and unique tasks of release 1.5.0."""
