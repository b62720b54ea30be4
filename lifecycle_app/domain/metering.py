"""Adds up each requester's downloads per week, and enforces the weekly limit.

An *open reservation* is a submission that is not certain yet, so it is not metered.
"""

from datetime import timedelta

from lifecycle_app.models import LifecycleTask, OperationIntent, UsageEntry, WeeklyUsage
from lifecycle_app.states import NOT_CERTAIN
from tasks_app import ids
from tasks_app.databases import crash_points
from tasks_app.databases.index_hints import Opaque
from tasks_app.databases.transactions import Tx, run_transaction
from tasks_app.errors import QuotaExceeded
from tasks_app.instants import to_datetime
from tasks_app.models import Namespace


class WeekRowMissing(Exception):
    """Call `ensure_week`, then retry."""


def record_usage(tx: Tx, intent: OperationIntent, task: LifecycleTask) -> None:
    # The intent is locked, so no other transaction meters this submission. The UNIQUE constraint is a safeguard.
    if UsageEntry.objects.filter(operation_id=intent.operation_id).exists():
        return
    week = iso_week(tx.now_us)
    UsageEntry.objects.create(
        entry_id=ids.new_id(tx.now_us),
        operation_id=intent.operation_id,
        namespace_id=intent.namespace_id,
        gid=intent.gid,
        requester=task.requester,
        week=week,
        quantity=intent.quantity,
        created_at=to_datetime(tx.now_us),
    )
    crash_points.point("lifecycle.metered")
    _add_to_week(tx, [intent.namespace_id, task.requester, week], intent.quantity)


def ensure_week(namespace_id: str, requester: str) -> None:
    """Creates the requester's row for this week in a separate transaction, so that no other transaction waits."""
    run_transaction(lambda tx: _add_to_week(tx, [namespace_id, requester, iso_week(tx.now_us)], 0))


def check_weekly_limit(tx: Tx, namespace_id: str, requester: str) -> None:
    """Raises QuotaExceeded if this week's sum, plus 1 per open reservation, reaches the namespace's limit.

    The caller's own reservation is subtracted. Locking the week's row serialises a requester's concurrent creates, so
    the limit is exact. Raises WeekRowMissing if that row does not exist.
    """
    limit = Namespace.objects.values_list("weekly_limit", flat=True).get(pk=namespace_id)
    if limit is None:
        return
    weeks = WeeklyUsage.objects.select_for_update().filter(namespace_id=namespace_id, requester=requester)
    week = weeks.filter(week=iso_week(tx.now_us)).first()
    if week is None:
        raise WeekRowMissing
    intents = OperationIntent.objects.filter(namespace_id=Opaque(namespace_id), task__requester=requester)
    used, reserved = week.quantity, intents.filter(state__in=NOT_CERTAIN).count() - 1
    if used + reserved >= limit:
        # An open reservation may be released before the week ends.
        retry_after_ms = ms_to_next_week(tx.now_us) if used >= limit else None
        detail = {"field": "requester", "reason": "weekly limit", "limit": limit, "used": used, "reserved": reserved}
        raise QuotaExceeded(
            "the requester has reached the weekly limit", details=[detail], retry_after_ms=retry_after_ms
        )


def _add_to_week(tx: Tx, key: list[str], quantity: int) -> None:
    unique = ("namespace_id", "requester", "week")
    tx.execute(*tx.dialect.insert_or_add("orbit_weekly_usage", unique, ["quantity"], [[*key, quantity]]))


def iso_week(at_us: int) -> str:
    """At a year's end, the year is that of the ISO week, not of the day."""
    year, week, _ = to_datetime(at_us).isocalendar()
    return f"{year:04d}-W{week:02d}"


def ms_to_next_week(at_us: int) -> int:
    moment = to_datetime(at_us)
    monday = (moment + timedelta(days=7 - moment.weekday())).replace(hour=0, minute=0, second=0, microsecond=0)
    return -((moment - monday) // timedelta(milliseconds=1))
