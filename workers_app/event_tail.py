"""Polls the events that other servers committed, and publishes them as hints.

It may miss an event that commits after newer ones were read, which delays work by at most one cycle.

This process's own events are skipped, by task and state. The task alone is not enough: one that was accepted here often
finishes on another server a moment later, and a local worker may be waiting for its permit.
"""

import time
from collections import OrderedDict
from collections.abc import Iterable

from tasks_app import ids
from tasks_app.databases.transactions import Tx, reading
from tasks_app.instants import US_PER_MS
from tasks_app.runtime.hints import Hint, HintKind
from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.states import LEASED, EventType, TaskState
from workers_app.event_queries import ROWS_MAX, Interest, TailEvent, Window, read_all, read_matching

INTEREST_IDS_MAX = 250  # A filter with more ids costs as much as reading `ROWS_MAX` events.
LOOK_BACK_US = 300 * US_PER_MS  # events that committed a little late are still seen
OVERLOAD_LOOK_BACK_US = 800 * US_PER_MS  # long enough even if every transaction is slow
OWN_SECONDS = 2.0

_FREES_PERMITS = frozenset(TaskState) - LEASED


class EventTail:
    """Call `read` in a thread, and the rest in the event loop."""

    def __init__(self, load: Load = UNLOADED) -> None:
        self.is_busy = False
        self._load = load
        self._after: str | None = None  # the newest event id that was read
        self._needs_details = False
        self._seen: OrderedDict[str, None] = OrderedDict()  # Reads overlap, so this filters out repeats.
        self._own: OrderedDict[tuple[str, str], float] = OrderedDict()  # (task, state) -> when it was committed here

    def record_local(self, hint: Hint) -> None:
        if not hint.task_id or hint.kind not in (HintKind.WORK_ADDED, HintKind.TASK_CHANGED):
            return
        state = TaskState.READY.value if hint.kind is HintKind.WORK_ADDED else hint.detail
        now = time.monotonic()
        self._own[hint.task_id, state] = now
        self._own.move_to_end((hint.task_id, state))
        while now - next(iter(self._own.values())) >= OWN_SECONDS:
            self._own.popitem(last=False)

    def has_read(self, event_id: str) -> bool:
        return self._after is not None and event_id <= self._after

    def read(self, now_us: int, interest: Interest | None = None) -> list[TailEvent]:
        """Returns the events since the last read. Beyond `ROWS_MAX`, the oldest are skipped: a server that busy is
        claiming anyway.
        """
        look_back_us = OVERLOAD_LOOK_BACK_US if self._load.is_heavy else LOOK_BACK_US
        floor = ids.id_floor(now_us - look_back_us)
        with reading() as tx:
            if self._after is None:
                self._after = ids.id_floor(tx.now_us)
                return []
            # An event with an older id may have committed since.
            window = self._window(tx, min(self._after, floor), interest)
        self._after, self.is_busy = max(self._after, window.newest_id), window.is_busy
        return window.events

    def _window(self, tx: Tx, after: str, interest: Interest | None) -> Window:
        """Only other processes' events need details, so a read without details is repeated if it finds one."""
        if interest is not None and sum(map(len, interest)) <= INTEREST_IDS_MAX:
            return read_matching(tx, after, interest)
        has_details = self._needs_details
        window = read_all(tx, after, with_details=has_details)
        self._needs_details = not all(map(self._is_own, window.events))
        if self._needs_details and not has_details:
            return read_all(tx, after, with_details=True)
        return window

    def to_hints(self, events: Iterable[TailEvent]) -> list[Hint]:
        hints: list[Hint] = []
        for event in events:
            if event.event_id in self._seen:
                continue
            self._seen[event.event_id] = None
            if len(self._seen) > ROWS_MAX * 4:
                self._seen.popitem(last=False)
            # These two stop an attempt, so they are published even for this process's commits.
            if event.type == EventType.CANCEL_REQUESTED:
                hints.append(_hint(HintKind.CANCEL_REQUESTED, event, detail="REQUESTED"))
            if event.state in (TaskState.CANCELED, TaskState.EXPIRED):
                hints.append(_hint(HintKind.ATTEMPT_REVOKED, event, detail=event.state))
            if self._is_own(event):
                continue
            hints.append(_hint(HintKind.TASK_CHANGED, event))
            if event.ready_handler_ref is not None:
                hints.append(_hint(HintKind.WORK_ADDED, event))
            if event.state in _FREES_PERMITS and event.type != EventType.ACCEPTED:
                hints.append(_hint(HintKind.PERMIT_FREED, event))
        return hints

    def _is_own(self, event: TailEvent) -> bool:
        return time.monotonic() - self._own.get((event.task_id, event.state), float("-inf")) < OWN_SECONDS


def _hint(kind: HintKind, event: TailEvent, *, detail: str = "") -> Hint:
    return Hint(
        kind,
        event.application_id,
        event.namespace_id,
        event.queue_id,
        event.task_id,
        handler_ref=event.ready_handler_ref or 0,  # 0 means any handler.
        detail=detail,
        resource_key=event.resource_ref is not None,
    )
