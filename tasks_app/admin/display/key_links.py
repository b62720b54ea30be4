"""Builds and reads the URLs of fairness keys.

A fairness key has a row only while it has settings or state of its own, so its ID here consists of its queue and its
name. The name is encoded in hex, because browsers and proxies rewrite paths that contain slashes or dots.
"""

from django.urls import reverse
from django.utils.translation import gettext as _

from tasks_app.admin.links import task_list_address
from tasks_app.contract.declarations import printable_fault
from tasks_app.ids import is_id
from tasks_app.limits import NAME_LENGTH_MAX


def object_id(queue_id: str, key: str) -> str:
    return f"{queue_id}-{key.encode().hex()}"


def parse_object_id(text: str) -> tuple[str, str] | None:
    queue_id, _separator, encoded = text.partition("-")
    try:
        key = bytes.fromhex(encoded).decode()
    except ValueError:
        return None
    return (queue_id, key) if is_id(queue_id) and is_valid(key) else None


def is_valid(key: str) -> bool:
    return printable_fault(key, length_max=NAME_LENGTH_MAX) is None


def invalid_key_message() -> str:
    message = _("A fairness key has 1 to %(limit)s characters, without tabs, line breaks or invisible characters.")
    return message % {"limit": NAME_LENGTH_MAX}


def page(queue_id: str, key: str) -> str:
    return reverse("admin:tasks_app_fairnesskey_change", args=[object_id(queue_id, key)])


def tasks(queue_id: str, key: str) -> str:
    return task_list_address(queue__queue_id__exact=queue_id, fairness_key=key)


def cancellation(queue_id: str, key: str) -> str:
    filters = {"queue__queue_id__exact": queue_id, "fairness_key": key}
    return reverse("admin:tasks_app_bulk", args=["cancel"], query=filters)
