"""Loads a Django project as a management command does. Django is imported only when these functions are called."""

from importlib import import_module

from orbit_sdk.worker.reporting.observers import errors_printed


def load_django_project() -> None:
    import_module("django").setup()
    load_checked_modules()


def load_checked_modules() -> None:
    """Run Django's system checks only for their imports, which bring in tasks and signal receivers."""
    with errors_printed("running Django's system checks"):
        import_module("django.core.checks").run_checks(databases=[])  # Django 6.1 would connect to all of them.
