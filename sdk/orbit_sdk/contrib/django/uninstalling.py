"""Deletes the content types and permissions that Django leaves behind after `migrate APP zero`."""

from collections.abc import Sequence

from django.apps import apps
from django.db import router
lazy from django.db.migrations import Migration

OWN_APPS = ("orbit_outbox", "orbit_celery")


def delete_content_types(using: str, plan: Sequence[tuple[Migration, bool]] = (), **kwargs: object) -> None:
    """Receive `post_migrate`. Deleting a content type also deletes its permissions."""
    unapplied = [migration for migration, is_backwards in plan if is_backwards]
    removed = [one.app_label for one in unapplied if one.app_label in OWN_APPS and one.name.startswith("0001_")]
    if not removed or not apps.is_installed("django.contrib.contenttypes"):
        return
    content_type = apps.get_model("contenttypes", "ContentType")
    if router.allow_migrate_model(using, content_type):
        content_type.objects.using(using).filter(app_label__in=removed).delete()
