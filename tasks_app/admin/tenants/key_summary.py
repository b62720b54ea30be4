"""The status and figures of fairness keys, as the pages of queues and keys show them.

A key's *gate* has its limits and their current use, and says why its tasks cannot start, if so.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django.db.models import Count, Q
from django.utils.translation import gettext_lazy as _

from tasks_app.admin.display import columns, key_links
from tasks_app.admin.tenants.limit_forms import usage_text
from tasks_app.databases.index_hints import using_index
from tasks_app.databases.transactions import reading
from tasks_app.domain.limits import key_gates
from tasks_app.domain.limits.key_gates import ClosedReason, KeyGate
from tasks_app.domain.reports import keys, statistics
from tasks_app.instants import US_PER_MS, duration_text
from tasks_app.models import FairnessKey, Queue, Task
from tasks_app.states import TaskState

SHOWN_MAX: Final = 10
# The row of a key with its own settings never expires. The other rows only record a hold, or the use of a start rate.
HAS_SETTINGS: Final = Q(expires_at=None)
_STATUSES: Final = {
    None: ("success", _("Active")),
    ClosedReason.PAUSED: ("warning", _("Paused")),
    ClosedReason.HELD: ("info", _("On hold")),
    ClosedReason.LIMIT: ("info", _("At concurrency limit")),
    ClosedReason.START_RATE: ("info", _("At start rate")),
}


@dataclass(frozen=True, slots=True)
class KeyRow:
    key: str
    address: str
    status: str
    ready: str
    running: str
    wait: str
    weight: int


@dataclass(frozen=True, slots=True)
class Summary:
    rows: list[KeyRow] | None  # None if the tasks have yet to be counted
    busy: int  # keys with ready or running tasks, including those that are not in `rows`
    with_settings: int
    paused: int


def of_queue(queue: Queue, *, may_wait: bool = False) -> Summary:
    """Counting the keys of a long queue can take seconds, so it is left out unless the caller `may_wait`."""
    busiest = keys.busiest(queue, SHOWN_MAX) if may_wait else keys.busiest_if_quick(queue, SHOWN_MAX)
    counts = FairnessKey.objects.filter(HAS_SETTINGS, queue=queue).aggregate(
        all_keys=Count("pk"), paused_keys=Count("pk", filter=Q(paused=True))
    )
    rows, busy = (None, 0) if busiest is None else (_rows(queue, busiest.keys), busiest.total)
    return Summary(rows, busy, counts["all_keys"], counts["paused_keys"])


def of_key(queue: Queue, key: str, *, may_wait: bool = False) -> KeyRow | None:
    """Returns None instead of counting a long backlog, unless the caller `may_wait`.

    A key that floods its queue is usually among the busiest ones, whose counts are cached.
    """
    ready = Task.objects.filter(queue=queue, state=TaskState.READY, fairness_key=key)
    # The slice avoids counting the whole backlog.
    has_long_backlog = using_index(ready, "task_of_fairness_key")[statistics.LONG_QUEUE :].exists()
    if has_long_backlog:
        cached = keys.busiest(queue, SHOWN_MAX) if may_wait else keys.busiest_if_quick(queue, SHOWN_MAX)
        own_reports = [] if cached is None else [report for report in cached.keys if report.key == key]
        if own_reports:
            return _rows(queue, own_reports)[0]
        if not may_wait:
            return None
    return _rows(queue, [keys.get(queue.pk, key)])[0]


def status_of(queue: Queue, key: str) -> str:
    with reading() as tx:
        return _status(key_gates.read(tx, queue.pk, [key])[key], tx.now_us)


def _rows(queue: Queue, reports: Sequence[keys.KeyReport]) -> list[KeyRow]:
    if not reports:
        return []
    with reading() as tx:
        gates, now_us = key_gates.read(tx, queue.pk, [report.key for report in reports]), tx.now_us
    return [
        KeyRow(
            key=report.key,
            address=key_links.page(queue.pk, report.key),
            status=_status(gates[report.key], now_us),
            ready=f"{report.ready:,}",
            running=usage_text(report.running, gates[report.key].max_running),
            wait=_wait_text(report.oldest_waiting_ms),
            weight=report.weight,
        )
        for report in reports
    ]


def _status(gate: KeyGate, now_us: int) -> str:
    return columns.badge(*_STATUSES[gate.closed_reason(now_us)])


def _wait_text(waited_ms: int | None) -> str:
    return columns.EMPTY if waited_ms is None else duration_text(waited_ms * US_PER_MS)
