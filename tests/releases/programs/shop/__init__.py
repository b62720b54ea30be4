"""A Django project that uses only what the first release offers."""
