"""Decides how long succeeded tasks are kept, which is usually shorter than other tasks, and notes which are gone."""

from django.conf import settings

from tasks_app.limits import SUCCEEDED_DAYS
from tasks_app.models import ShortHistory


def succeeded_days() -> int | None:
    """Returns how long succeeded tasks are kept, or None if they are kept like all others."""
    config = settings.ORBIT
    if config.retain_succeeded_days is not None:
        return int(config.retain_succeeded_days)
    # The shorter default applies only if the operator chose no period for tasks. It also does not apply to a database
    # from before ORBIT_RETAIN_SUCCEEDED, which `needs_setting` marks.
    if is_configured("retain_tasks_days") or ShortHistory.objects.filter(needs_setting=True).exists():
        return None
    # Logs can be read only through their task, so a task is kept at least as long as its logs.
    return int(min(max(SUCCEEDED_DAYS, config.retain_task_logs_days), config.retain_tasks_days))


def generated_key_days() -> int | None:
    """Returns how long the idempotency keys that the SDK generated are kept, or None if as long as all others."""
    return None if is_configured("retain_receipts_days") else succeeded_days()


def is_configured(*setting_names: str) -> bool:
    return any(name in settings.ORBIT.given for name in setting_names)


def deleted_until() -> str:
    """Returns the highest ID of a succeeded task that was deleted early, or whose generated key was.

    Recovery takes a missing task with a lower or equal ID as deleted, not as lost in a restore. It cannot compute this
    bound from the period, because the period may have changed since.
    """
    return ShortHistory.objects.values_list("deleted_until", flat=True).first() or ""


def note_deleted(task_id: str) -> None:
    """Call it in the transaction that deletes the task or its key."""
    if not ShortHistory.objects.exists():
        ShortHistory.objects.bulk_create([ShortHistory(history_id=1)], ignore_conflicts=True)
    ShortHistory.objects.filter(history_id=1).exclude(deleted_until__gte=task_id).update(deleted_until=task_id)
