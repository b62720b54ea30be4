"""A Django project that checks the contract of `django.tasks` on Orbit."""
