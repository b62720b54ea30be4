"""Decides what `ORBIT_RETAIN_SUCCEEDED` covers: tasks that succeeded without an operator, and generated keys.

Retention deletes these rows sooner than others. "The period" is that setting's number of days, and "the other periods"
are those of the other `ORBIT_RETAIN_…` settings. A *generated key* is an idempotency key that the SDK made up, because
the caller gave none. See docs/internals/decisions/retention.md.

A principal is the credential of a caller. `settings.ORBIT.given` names the settings that were set explicitly.
"""

from typing import Final

from django.conf import settings

from tasks_app.limits import SUCCEEDED_DAYS
from tasks_app.models import ActorKind, Operation, ShortHistory

# What users of the admin site and commands submit is kept like their other actions.
SUBMISSION_ACTORS: Final = (ActorKind.CREDENTIAL, ActorKind.SYSTEM)
SUBMISSION_ACTIONS: Final = (Operation.TASK_SUBMIT, Operation.PLAN_FIRE, "task.superseded")


def succeeded_days() -> int | None:
    """The period, or None if succeeded tasks are kept like all others."""
    config = settings.ORBIT
    if config.retain_succeeded_days is not None:
        return int(config.retain_succeeded_days)
    # The shorter default applies only if the operator chose no period for tasks. It also does not apply to a database
    # from before this setting, which `needs_setting` marks.
    if is_configured("retain_tasks_days") or ShortHistory.objects.filter(needs_setting=True).exists():
        return None
    # Logs can be read only through their task, so a task is kept at least as long as its logs.
    return int(min(max(SUCCEEDED_DAYS, config.retain_task_logs_days), config.retain_tasks_days))


def generated_key_days() -> int | None:
    """The period of generated keys, or None if they are kept like all others."""
    return None if is_configured("retain_receipts_days") else succeeded_days()


def is_configured(*attributes: str) -> bool:
    return any(attribute in settings.ORBIT.given for attribute in attributes)


def deleted_until() -> str:
    """The highest id of a task that was deleted under the period, or whose generated key was.

    Up to this id, recovery does not take a missing task for a lost one, even if the period has changed since.
    """
    return ShortHistory.objects.values_list("deleted_until", flat=True).first() or ""


def note_deleted(task_id: str) -> None:
    """Raises `deleted_until` to this ID. Call it in the transaction that deletes the task or its key."""
    if not ShortHistory.objects.exists():
        ShortHistory.objects.bulk_create([ShortHistory(history_id=1)], ignore_conflicts=True)
    ShortHistory.objects.filter(history_id=1).exclude(deleted_until__gte=task_id).update(deleted_until=task_id)
