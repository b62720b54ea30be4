"""The Django app's configuration."""

from typing import Any

from django.apps import AppConfig, apps
from django.db.models import Model
from django.db.models.signals import post_migrate, pre_migrate
lazy from django.db.migrations import RunSQL

from orbit_sdk.contrib.django.server.options import hide_secret_settings
from orbit_sdk.contrib.django.uninstalling import OWN_APPS, delete_content_types
from orbit_sdk.contrib.django.worker.other_backends import patch_test_backends
from orbit_sdk.credentials import Credentials, register_project
from orbit_sdk.worker.internals.django import admin_sites, check_django
from orbit_sdk.worker.project_parts import PROJECT_PARTS
lazy from orbit_sdk.contract.barriers import record_barriers


class OrbitConfig(AppConfig):
    """Connects the rest of the SDK, which does not import Django, to the project's credentials and tables."""

    name = "orbit_sdk.contrib.django"
    label = "orbit_outbox"
    verbose_name = "Orbit"
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        hide_secret_settings()
        register_project(_main_credentials)
        # A project's tests may run its tasks on Django's own backends. Make those backends accept Orbit's options,
        # before any task is defined.
        patch_test_backends()

    def import_models(self) -> None:
        super().import_models()
        from orbit_sdk.contrib.django.server import models  # noqa: F401 (registers the model)

        # Not in `ready()`: an app that is listed earlier may send a task from its own `ready()`.
        PROJECT_PARTS["outbox"] = f"{self.name}.outbox.app_handles:OutboxHandle"
        PROJECT_PARTS["policy"] = f"{self.name}.sharing.destinations:main_policy"
        PROJECT_PARTS["tenants"] = f"{self.name}.defining.tenant_activation:AppTenants"
        PROJECT_PARTS["records"] = f"{self.name}.worker.atomic.records:ProjectRecords"
        PROJECT_PARTS["testing"] = f"{self.name}.testing"
        PROJECT_PARTS["testing_policy"] = f"{self.name}.sharing.destinations:policy_in_settings"

    def ready(self) -> None:
        from orbit_sdk.contrib.django.checks import node_checks, project  # noqa: F401 (registers them)
        from orbit_sdk.contrib.django.migrations._waits import report_waits
        from orbit_sdk.worker.reporting.masking.sentry import hide_payloads

        check_django()
        hide_payloads()

        report_waits(self)
        pre_migrate.connect(_record_barriers, sender=self)
        post_migrate.connect(delete_content_types, sender=self)
        if apps.is_installed("django.contrib.admin"):
            add_to_own_admin_site(self.get_model("OutboxEntry"))


def add_to_own_admin_site(model: type[Model]) -> None:
    """Copy the model's page from Django's default admin site to the `AdminSite` that a project uses in its place.

    That site has the default name. Sites with other names often serve other people, such as customers.
    """
    from django.contrib import admin

    if not admin.site.is_registered(model):
        return
    for site in admin_sites():
        if site.name == "admin" and not site.is_registered(model):
            site.register(model, type(admin.site.get_model_admin(model)))


def _record_barriers(plan: Any = (), **kwargs: object) -> None:
    record_barriers(plan, OWN_APPS, RunSQL)


def _main_credentials() -> Credentials | None:
    from orbit_sdk.contrib.django.server.project_credentials import main_credentials

    return main_credentials()
