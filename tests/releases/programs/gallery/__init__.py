"""A Django project that uses each part of the SDK for the first time after Orbit's files were replaced."""
