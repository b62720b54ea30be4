"""Stores which calls a workflow has made between its steps, so that a later attempt can tell a repeat from a change.

A call is recorded before it is sent, and is sent again in every attempt, so a crash in between loses nothing. A call
without a record, such as one of release 2.0.0 or one in a replay with corrected input, is matched by its key alone.
"""

import dataclasses
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from concurrent.futures import Future
from itertools import batched
from typing import Any, NamedTuple

from orbit_sdk.contract.limits import CALLS_PREFIX
from orbit_sdk.models.workflow_calls import Call
from orbit_sdk.worker.workflows.journal import Journal

_CALLS_PER_RECORD = 500
_SHOWN_BYTES_MAX = 100
HIDDEN = "…"


class CallRecord(NamedTuple):
    """A recorded call. Only `id` is set for one that is never compared, such as a call with a key of its own."""

    id: str
    series: str = ""  # a digest of the task's name and the circumstances of the call
    arguments: str = ""  # a digest of its arguments and tenant
    place: str = ""  # a digest of the step's exception that the call handles, or else of the operation before it
    shown: str = ""  # the arguments, for an error message
    branch: str = ""  # the lineage of its asyncio task, if it has one


@dataclasses.dataclass
class Cancels:
    """What the code has canceled since its step began, or since its last step or wait."""

    tags: set[str] = dataclasses.field(default_factory=set)
    has_ids: bool = False

    def add(self, target: str, *, is_tag: bool) -> None:
        if is_tag:
            self.tags.add(target)
        else:
            self.has_ids = True

    def may_cover(self, call: Call) -> bool:
        return self.has_ids or bool(self.tags if call.tags is None else self.tags.intersection(call.tags))


class CallRecords:
    """The calls of this attempt and of earlier ones. Hold `lock` to read or change them."""

    def __init__(self, journal: Journal) -> None:
        self.lock = threading.RLock()
        self.cancels = Cancels()
        self._journal = journal
        self._unwritten_cancels: list[CallRecord] = []
        self._handlers: list[tuple[str, BaseException]] = []
        self._by_id: dict[str, CallRecord] = {}
        released: set[str] = set()
        for name in [name for name in journal.done if name.startswith(CALLS_PREFIX)]:
            value = journal.done[name]
            self._by_id |= {members[0]: CallRecord(*members) for members in value.get("calls", ())}
            released.update(value.get("released", ()))
        self._series = {record.series for record in self._by_id.values()}
        self._earlier_ids = frozenset(self._by_id)
        self._released_ids = released
        self._reached_ids: set[str] = set()
        # The unreached calls, in their order, by series and arguments, and by series and place.
        self._by_arguments: dict[tuple[str, str], dict[str, CallRecord]] = defaultdict(dict)
        self._by_place: dict[tuple[str, str], dict[str, CallRecord]] = defaultdict(dict)
        for record in self._by_id.values():
            self._by_arguments[record.series, record.arguments][record.id] = record
            if record.id not in released:
                self._by_place[record.series, record.place][record.id] = record

    def get(self, call_id: str) -> CallRecord | None:
        return self._by_id.get(call_id)

    def is_from_earlier_attempt(self, call_id: str) -> bool:
        return call_id in self._earlier_ids

    def has_series(self, series: str) -> bool:
        return series in self._series

    def unreached_equal(self, call: CallRecord) -> CallRecord | None:
        """Return the first unreached call of this series that has the same arguments."""
        return next(iter(self._by_arguments.get((call.series, call.arguments), {}).values()), None)

    def unreached_of_branch(self, call: CallRecord) -> CallRecord | None:
        """Like `unreached_in_place_of`, among the calls that the same asyncio task has made."""
        in_place = self._by_place.get((call.series, call.place), {}).values()
        return next((record for record in in_place if call.branch and record.branch == call.branch), None)

    def has_had_equal(self, call: CallRecord) -> bool:
        """Whether an earlier attempt has made a call of this series with the same arguments."""
        return (call.series, call.arguments) in self._by_arguments

    def unreached_in_place_of(self, call: CallRecord) -> CallRecord | None:
        """Return the first unreached call that `call` may be a changed form of."""
        return next(iter(self._by_place.get((call.series, call.place), {}).values()), None)

    def is_reached(self, call_id: str) -> bool | None:
        """Return None for a call that this attempt need not repeat."""
        is_due = call_id in self._earlier_ids and call_id not in self._released_ids
        return call_id in self._reached_ids if is_due else None

    def reach(self, record: CallRecord) -> None:
        self._reached_ids.add(record.id)
        self._by_arguments.get((record.series, record.arguments), {}).pop(record.id, None)
        self._by_place.get((record.series, record.place), {}).pop(record.id, None)

    def add(self, record: CallRecord) -> None:
        self._by_id[record.id] = record

    def write(self, records: Sequence[CallRecord]) -> list[Future[None]]:
        return [
            self._journal.send(CALLS_PREFIX + part[0].id, {"calls": [list(record) for record in part]})
            for part in batched(records, _CALLS_PER_RECORD, strict=False)
        ]

    def add_cancel(self, cancel_id: str, target: str, *, is_tag: bool) -> None:
        self.cancels.add(target, is_tag=is_tag)
        self._unwritten_cancels.append(CallRecord(cancel_id))

    def write_cancels(self) -> list[Future[None]]:
        """Record the cancels before a step or a wait, which shows that their transactions have ended."""
        with self.lock:
            records, self._unwritten_cancels = self._unwritten_cancels, []
            self.cancels = Cancels()
        return self.write(records)

    def add_handler(self, call_id: str, handled: BaseException) -> None:
        """Note a call that handles an exception which no step has raised, and which is therefore not recorded."""
        self._handlers.append((call_id, handled))

    def take_handled_errors(self) -> list[BaseException]:
        with self.lock:
            handlers, self._handlers = self._handlers, []
        return [handled for _call_id, handled in handlers]

    def release_handlers(self, has_ended_attempt: Callable[[BaseException], bool]) -> list[Future[None]]:
        """Record that later attempts need not repeat the calls that only handled this attempt's failure."""
        with self.lock:
            call_ids = [call_id for call_id, handled in self._handlers if has_ended_attempt(handled)]
            self._handlers.clear()
        return [
            self._journal.send(CALLS_PREFIX + secrets.token_hex(16), {"released": list(part)})
            for part in batched(call_ids, _CALLS_PER_RECORD, strict=False)
        ]


def shown_arguments(call: Call) -> str:
    arguments = [*map(repr, call.args), *(f"{name}={value!r}" for name, value in call.kwargs.items())]
    text = ", ".join(arguments).encode(errors="backslashreplace")
    return text.decode() if len(text) <= _SHOWN_BYTES_MAX else text[:_SHOWN_BYTES_MAX].decode(errors="ignore") + "…"


def comparable(value: Any, enclosing: frozenset[int] = frozenset()) -> str:
    """Return a text that is the same for equal arguments in every process.

    A repr will not do. It shows the address of some objects, and the order of a set differs between processes.
    """
    if value is None or type(value) in (str, int, float, bool):
        return ascii(value)
    if id(value) in enclosing:
        return "..."
    enclosing |= {id(value)}

    def texts(items: Iterable[object]) -> list[str]:
        return [comparable(item, enclosing) for item in items]

    if isinstance(value, list | tuple):
        return f"[{','.join(texts(value))}]"
    if isinstance(value, Mapping | Set):
        return f"{{{','.join(sorted(texts(value.items() if isinstance(value, Mapping) else value)))}}}"
    if dataclasses.is_dataclass(value):
        return comparable({field.name: getattr(value, field.name) for field in dataclasses.fields(value)}, enclosing)
    is_pydantic_model = hasattr(type(value), "model_fields_set")
    has_own_repr = any("__repr__" in vars(kind) for kind in type(value).__mro__[:-1])
    if is_pydantic_model or not has_own_repr:
        return comparable(getattr(value, "__dict__", {}), enclosing)
    return ascii(value)
