"""Suspends a task until a deadline, a signal or the end of its children, with the same outcome in every attempt.

A timeout is recorded, or a late signal would make a later attempt take another path. A task may wait for the same
signal again after a timeout, so each wait's record needs its own name:

- The first wait for a single signal is named after that signal. It records only its deadline, if it has one.
- A repeated wait, or one for several signals, has a numbered name. Its record lists the signals and the deadline.

`admit` is called before each new wait, and raises if the task was canceled.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import Future
from datetime import datetime, timedelta
from typing import Any

from orbit_sdk.contract import record_names
from orbit_sdk.contract.limits import SIGNAL_NAME_LENGTH_MAX, WAIT_SIGNALS_MAX
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.encoding.text_forms import format_instant, parse_instant
from orbit_sdk.errors import ConfigError
from orbit_sdk.worker.outcomes import DuplicateStep, Fail, Suspended
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.journal import Journal, kind_changed
from orbit_sdk.worker.workflows.step_codec import WaitKind, decode_deadline, encode_deadline
from orbit_sdk.worker.workflows.work import Admit, Call, Work

SHORT_SECONDS = 1.0  # a shorter sleep is not worth another attempt
LONGEST_WAIT = timedelta(days=30)  # a longer sleep takes several waits
NO_DEFAULT: Any = object()  # Without a `default`, a timeout raises.


class Waits:
    def __init__(self, task: OfferedTask, journal: Journal, now: Callable[[], datetime]) -> None:
        self.pending: dict[str, Any] = {}  # what the task waits for, once the attempt is suspended
        self.is_final = False  # An exception that relies on `pending` may have been raised, so nothing can leave it.
        # When this attempt became due. The server's clock has passed this time, whatever the local clock says.
        self.woken_at = task.available_at
        self._journal = journal
        self._now = now
        self._requests: list[tuple[datetime | None, Sequence[str], bool]] = []  # what `pending` combines

    def sleep(self, name: str, seconds: float, pause: Callable[[float], object], admit: Admit) -> Work:
        # A short sleep needs no record, but a deadline from an earlier attempt still applies.
        if name not in self._journal.done and seconds < SHORT_SECONDS:
            # An attempt that has written no record yet might be repeating an earlier attempt's sleep, which is no new
            # wait.
            if not self._journal.is_resuming:
                admit()
            yield Call(pause, (max(0.0, seconds),))
            return
        if name not in self._journal.done:
            admit()
        until = yield from self.deadline(name, seconds, "SLEEP")
        # If the server woke the task after the deadline, the sleep is over, even if the local clock is behind.
        seconds_left = 0.0 if self.woken_at >= until else (until - self._now()).total_seconds()
        if seconds_left >= SHORT_SECONDS:
            admit()
            raise self.of_branch(until=until)
        yield Call(pause, (max(0.0, seconds_left),))

    def suspended(self, *, until: datetime | None = None, children: bool = False) -> Suspended:
        """Return an exception that ends the attempt in any case."""
        self.is_final = True
        return self.of_branch(until=until, children=children)

    def of_branch(
        self, *, until: datetime | None = None, signals: Sequence[str] = (), children: bool = False
    ) -> Suspended:
        """Add to what the task waits for. Of several branches' waits, the first to end wakes it."""
        self._add(until, signals, children)
        suspended = Suspended(self.pending)
        suspended.request = len(self._requests)
        self._requests.append((until, signals, children))
        return suspended

    def withdraw(self, suspended: Suspended) -> None:
        """Take back the wait of a branch that was cancelled before it could raise `suspended`."""
        if suspended.request is not None and not self.is_final:
            self._requests[suspended.request] = (None, (), False)
            self.pending.clear()
            for request in self._requests:
                self._add(*request)

    def _add(self, until: datetime | None, signals: Sequence[str], children: bool) -> None:
        if until is not None:
            pending_until = parse_instant(self.pending["until"]) if "until" in self.pending else until
            earliest = min(until, pending_until, self._now() + LONGEST_WAIT)
            self.pending["until"] = format_instant(earliest)
        if signals:
            distinct = dict.fromkeys([*self.pending.get("signals", ()), *signals])
            self.pending["signals"] = list(distinct)[:WAIT_SIGNALS_MAX]
        if children:
            self.pending["children"] = True

    def deadline(self, name: str, seconds: float, kind: WaitKind) -> Generator[Future[Any] | Call, Any, datetime]:
        # The deadline is recorded, so that every attempt sees the same one.
        if name not in self._journal.done:
            until = self._now() + timedelta(seconds=seconds)
            yield from self._journal.record(name, encode_deadline(until), kind)
        if self._journal.wait_kind(name) not in (None, kind):  # The records of release 1.0.0 have no kind.
            raise kind_changed(name)
        return self._journal.read(name, decode_deadline)


class SignalWaits:
    """Waits for signals. A `scope` identifies the call of the step that a wait is in, if any."""

    def __init__(self, journal: Journal, waits: Waits, now: Callable[[], datetime]) -> None:
        self._journal = journal
        self._waits = waits
        self._now = now
        self._numbers: Counter[tuple[frozenset[str], str | None]] = Counter()
        self._alternatives: set[str] = set()  # the signals that `wait_for_any` is waiting for
        self._has_timed_out: dict[frozenset[str], bool] = {}  # for the latest wait for these signals

    def next_name(self, signals: Sequence[str], scope: str | None) -> str:
        """Return the name of a new wait's record. Raises DuplicateStep unless the previous such wait has timed out."""
        key = frozenset(signals)
        is_first = key not in self._has_timed_out
        if not is_first and not self._has_timed_out[key]:
            raise DuplicateStep(" or ".join(signals), "a wait can be repeated only after it has timed out")
        self._has_timed_out[key] = False
        self._numbers[key, scope] += 1
        # A wait inside a step that this attempt skips may have used the signal's name already. Its timeout must not
        # count for this wait, which then gets a numbered name.
        first_timeout = self._journal.done.get(record_names.timeout_name(signals[0]))
        is_first_for_one_signal = len(signals) == 1 and is_first
        if is_first_for_one_signal and not step_codec.is_timeout_in_other_step(first_timeout, scope):
            return signals[0]
        return record_names.signal_wait_name(signals, scope, self._numbers[key, scope])

    def wait(self, name: str, signals: Sequence[str], scope: str | None, seconds: float | None, admit: Admit) -> Work:
        """Return the signal and its payload, or None after a timeout."""
        done = self._journal.done
        timeout_name = record_names.timeout_name(name)
        if timeout_name in done:  # It timed out in an earlier attempt, so a signal that has arrived since is ignored.
            self._has_timed_out[frozenset(signals)] = True
            return None

        if name not in done and self._first_received(signals) is None:
            admit()
        has_numbered_name = name not in signals
        if has_numbered_name and name not in done:
            ends_at = None if seconds is None else self._now() + timedelta(seconds=seconds)
            yield from self._journal.record(name, step_codec.encode_signal_wait(signals, ends_at))
        received = self._first_received(signals)
        if received is not None:
            return received

        until = yield from self._deadline(name, signals, seconds)
        # An attempt gets the signals only at its start, so one that was woken before the deadline can lack a signal
        # that arrived in time. The deadline is therefore compared with `woken_at`, and not with the clock.
        if until is None or self._waits.woken_at < until:
            admit()
            if len(signals) > 1:
                self._alternatives.update(signals)
            raise self._waits.of_branch(until=until, signals=signals)
        yield from self._journal.record(timeout_name, step_codec.encode_timeout(scope))
        self._has_timed_out[frozenset(signals)] = True
        return None

    def _first_received(self, signals: Sequence[str]) -> tuple[str, object] | None:
        by_record = {record_names.signal_name(signal): signal for signal in signals}
        first = self._journal.first_of(by_record)
        return None if first is None else (by_record[first], self._journal.done[first])

    def _deadline(self, name: str, signals: Sequence[str], seconds: float | None) -> Work:
        is_named_after_signal = name in signals
        if is_named_after_signal:
            if seconds is None:
                return None
            return (yield from self._waits.deadline(name, seconds, "SIGNAL"))
        text = self._journal.done[name]["until"]
        return None if text is None else parse_instant(text)

    @property
    def refusal(self) -> Fail | None:
        """The error that fails the task if its branches together wait for more signals than Orbit watches, or None.

        A wait for one signal is then merely delayed. But a wait for any of several could hang, if only a signal that
        Orbit does not watch ever arrives.
        """
        if self._alternatives.issubset(self._waits.pending.get("signals", ())):
            return None
        rule = f"with wait_for_any, all branches together can wait for at most {WAIT_SIGNALS_MAX} signals"
        return Fail("STEP_LIMIT", rule)


def checked_signals(names: Iterable[str]) -> list[str]:
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise ConfigError(f"wait_for_any: names must be a list of signal names, not {names!r}")
    checked = {checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX): None for name in names}
    if not 1 <= len(checked) <= WAIT_SIGNALS_MAX:
        raise ConfigError(f"wait_for_any: names must have 1 to {WAIT_SIGNALS_MAX} elements, not {len(checked)}")
    return list(checked)
