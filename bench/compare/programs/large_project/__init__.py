"""A Django project that takes seconds to load, and keeps the defaults of Django and Celery."""
