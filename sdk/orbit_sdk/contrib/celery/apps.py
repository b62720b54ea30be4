"""The Django app: its tables, its system checks, and the tasks that it adds to `manage.py orbit`."""

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from django.apps import AppConfig, apps
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured

if TYPE_CHECKING:
    from orbit_sdk.contrib.django.worker.task_worker import TaskLibrary


class OrbitCeleryConfig(AppConfig):
    name = "orbit_sdk.contrib.celery"
    label = "orbit_celery"
    verbose_name = "Celery on Orbit"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        if find_spec("celery") is None:
            raise ImproperlyConfigured(f"{self.name!r} needs Celery. Install orbit-sdk[celery].")
        from orbit_sdk.contrib.celery.installation import install

        install()  # Not in `ready()`: an app that is listed earlier may define or send tasks before that.

    def ready(self) -> None:
        if not apps.is_installed("orbit_sdk.contrib.django"):
            raise ImproperlyConfigured(f"{self.name!r} also needs 'orbit_sdk.contrib.django' in INSTALLED_APPS.")
        from orbit_sdk.contrib.celery import checks, internals
        from orbit_sdk.contrib.celery.outgoing import result_access, transactions

        internals.check_project()
        result_access.install()
        transactions.install()
        register(checks.check_celery)
        register(checks.check_database, Tags.database)
        register(checks.check_libraries, Tags.compatibility)

    def orbit_library(self, alias: str) -> TaskLibrary | None:
        """Give `manage.py orbit` Celery's tasks, if `alias` is the backend in TASKS that Celery uses."""
        from orbit_sdk.contrib.celery.project import orbit_backend
        from orbit_sdk.contrib.celery.worker.library import CeleryTasks

        return CeleryTasks() if alias == orbit_backend().alias else None
