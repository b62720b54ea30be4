"""Says in a sentence why a task waits."""

from collections.abc import Mapping
from typing import Any

from django.utils.translation import gettext as _

from tasks_app.domain.tasks.wait_reasons import Reason, Waiting
from tasks_app.instants import to_datetime


def sentence(waiting: Waiting) -> str:
    """What holds the task back, and when or how that ends."""
    detail = dict(waiting.detail)
    for name, value in detail.items():
        if name.endswith("_at") and isinstance(value, int):
            detail[name] = f"{to_datetime(value):%Y-%m-%d %H:%M:%S} UTC"
    behind = _("%(ahead)s tasks of this queue are ahead of it.")
    if detail.get("more"):
        behind = _("More than %(ahead)s tasks of this queue are ahead of it.")
    paused = _("Its queue is paused: %(pause_reason)s") if detail.get("pause_reason") else _("Its queue is paused.")
    texts = {
        Reason.WAITS: _waits(detail),
        Reason.NOT_DUE: _("It is not due before %(available_at)s."),
        Reason.YIELD_DELAY: _("It gave way to a more urgent task and is seen again at %(visible_at)s."),
        Reason.QUEUE_PAUSED: paused,
        Reason.NO_COMPATIBLE_WORKER: _("No connected worker of this queue knows the handler %(handler)s."),
        Reason.APPLICATION_LIMIT: _("Its application runs %(running)s tasks of %(max_running)s allowed."),
        Reason.QUEUE_LIMIT: _("Its queue runs %(running)s tasks of %(max_running)s allowed."),
        Reason.RESOURCE_KEY: _("The resource key %(resource_key)s is held by other tasks."),
        Reason.START_RATE: _("The start rate is used up; the next start is possible at %(next_at)s."),
        Reason.NO_FREE_WORKER: _("All %(capacity)s slots of its %(workers)s workers are taken."),
        Reason.BEHIND_OTHERS: behind,
    }
    return texts[waiting.reason] % detail


def _waits(detail: Mapping[str, Any]) -> str:
    found = []
    if detail.get("signals"):
        found.append(_("It waits to be told one of: %(signals)s.") % {"signals": ", ".join(detail["signals"])})
    if detail.get("children_left"):
        found.append(_("It waits for %(count)s tasks that it started.") % {"count": detail["children_left"]})
    if detail.get("unknown_children"):
        found.append(_("Of some of them nobody knows the outcome: decide about these first."))
    if detail.get("until"):
        found.append(_("It goes on by itself at %(until)s.") % {"until": detail["until"]})
    return " ".join(found).replace("%", "%%")
