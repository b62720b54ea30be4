"""Adds `hidden` to the Celery payloads of release 1.6.0, which lack it. It can be repeated, and locks no table."""

import json
from collections.abc import Iterator
from typing import Any

from django.apps.registry import Apps
from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tasks_app.contract.celery_calls import REPRS, VERSION, has_hiding_signature

BATCH_ROWS = 5000


def mark(apps: Apps, schema_editor: BaseDatabaseSchemaEditor) -> None:
    alias = schema_editor.connection.alias
    handlers = apps.get_model("tasks_app", "Handler").objects.using(alias)
    refs = set(handlers.filter(handler_version=VERSION).values_list("pk", flat=True))
    tasks = apps.get_model("tasks_app", "Task").objects.using(alias)
    rows, after = tasks.order_by("pk").values_list("pk", "handler_id"), ""
    while refs and (batch := list(rows.filter(pk__gt=after)[:BATCH_ROWS])):
        of_celery = tasks.filter(pk__in=[task_id for task_id, ref in batch if ref in refs])
        for task_id in list(of_celery.exclude(payload__contains='"hidden":').values_list("pk", flat=True)):
            _mark_if_shown(tasks.filter(pk=task_id, erased_at=None))
        after = batch[-1][0]


def _mark_if_shown(task: Any) -> None:
    """A payload without the mark counts as hidden, so only the others change."""
    for payload in task.values_list("payload", flat=True):
        match document := json.loads(payload, parse_int=str, parse_float=str):
            case {"args": _, "celery": {"reference": str(reference), "headers": dict(headers)}}:
                if not _may_hide(document, headers):
                    start = f'"celery":{{"reference":"{reference}",'
                    task.update(payload=payload.replace(f'{start}"headers":{{', f'{start}"hidden":false,"headers":{{'))


def _may_hide(document: dict[str, Any], headers: dict[str, Any]) -> bool:
    """Whether the descriptions of the arguments leave out any of their names or values."""
    # A repr may escape an apostrophe.
    descriptions = " ".join(str(headers.get(name)) for name in REPRS).replace("\\'", "'")
    scalars = _scalars_in([document["args"], document.get("kwargs")])
    return has_hiding_signature(document) or any(str(scalar) not in descriptions for scalar in scalars)


def _scalars_in(value: object) -> Iterator[object]:
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        for item in value:
            yield from _scalars_in(item)
    else:
        yield value


class Migration(migrations.Migration):
    atomic = False

    dependencies = [("tasks_app", "0077_restored_at_check")]

    operations = [migrations.RunPython(mark, migrations.RunPython.noop)]
