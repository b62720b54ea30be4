"""Loads a Django project as a management command does, and prepares it for a fork. Django is imported lazily."""

from importlib import import_module

from orbit_sdk.worker.reporting.observers import errors_printed


def load_django_project() -> None:
    import_module("django").setup()
    load_checked_modules()


def close_before_fork() -> None:
    import_module("django.db").connections.close_all()
    close_pools()
    import_module("django.core.cache").close_caches()


def close_pools() -> None:
    """Close Django's connection pools. The next query opens a new one."""
    connections = import_module("django.db").connections
    for alias, database in connections.settings.items():
        if database["OPTIONS"].get("pool") and (close := getattr(connections[alias], "close_pool", None)):
            close()


def load_checked_modules() -> None:
    """Run Django's system checks only for their imports, which bring in tasks and signal receivers."""
    with errors_printed("running Django's system checks"):
        import_module("django.core.checks").run_checks(databases=[])  # Django 6.1 would connect to all of them.
