"""Implements `ctx.wait_for` and `ctx.wait_for_any`, so that each wait has the same outcome in every attempt.

Orbit stores a signal among the task's records. A wait returns it if it is there, and otherwise suspends the task. A
timeout is recorded too. A task may wait again after a timeout, so each of its waits needs a name of its own.

A wait has one of two kinds of name. The first wait for a single signal is named after that signal. A repeated wait, or
one for several signals, has a numbered name, and its record lists the signals and the deadline.

A `Work` is a generator that yields the commits and calls that it waits for. Its driver carries them out, in a thread or
a coroutine, and sends back each result. `journal.done` has the values of the task's records by name.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta

from orbit_sdk.encoding.instants import parse_instant
from orbit_sdk.encoding.names import checked_name
from orbit_sdk.errors import ConfigError
from orbit_sdk.limits import SIGNAL_NAME_LENGTH_MAX, WAIT_SIGNALS_MAX
from orbit_sdk.worker.outcomes import DuplicateStep, Fail
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.step_codec import WaitKind
from orbit_sdk.worker.workflows.waits import Waits
from orbit_sdk.worker.workflows.work import Work


class SignalWaits:
    """The waits for signals of one attempt.

    A `scope` identifies the call of the step that a wait is in, if any. Later attempts skip a recorded step, so the
    waits inside it must not shift the numbers of those after it.
    """

    def __init__(self, journal: Journal, waits: Waits, now: Callable[[], datetime]) -> None:
        self._journal = journal
        self._waits = waits
        self._now = now
        self._numbers: Counter[tuple[frozenset[str], str | None]] = Counter()  # counts waits by signals and scope
        self._alternatives: set[str] = set()  # the signals of the pending waits for any of several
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
        first_timeout = self._journal.done.get(step_codec.timeout_name(signals[0]))
        if len(signals) == 1 and is_first and not step_codec.is_timeout_in_other_step(first_timeout, scope):
            return signals[0]
        return step_codec.signal_wait_name(signals, scope, self._numbers[key, scope])

    def wait(self, name: str, signals: Sequence[str], scope: str | None, seconds: float | None) -> Work:
        """Return the name and the payload of the first of the signals, or None after the timeout."""
        done = self._journal.done
        timeout_name = step_codec.timeout_name(name)
        if timeout_name not in done:
            is_named_after_signal = name in signals  # Such a wait records only a deadline, and only if it has one.
            if not is_named_after_signal and name not in done:
                ends_at = None if seconds is None else self._now() + timedelta(seconds=seconds)
                yield from self._journal.record(name, step_codec.encode_signal_wait(signals, ends_at))
            received = self._first_received(signals)
            if received is not None:
                return received
            until = yield from self._deadline(name, signals, seconds)
            # An attempt gets the signals only at its start, so one that was woken before the deadline can lack a signal
            # that arrived in time. The wait therefore times out only in an attempt that was woken after the deadline.
            if until is None or self._waits.woken_at < until:
                if len(signals) > 1:
                    self._alternatives.update(signals)
                raise self._waits.suspended(until=until, signals=signals)
            # In later attempts, this wait must ignore a late signal.
            yield from self._journal.record(timeout_name, step_codec.encode_timeout(scope))
        self._has_timed_out[frozenset(signals)] = True
        return None

    def _first_received(self, signals: Sequence[str]) -> tuple[str, object] | None:
        """Return the name and the payload of the signal that arrived first, or None if none has arrived.

        Orbit lists the records in the order of their arrival, so a later signal cannot change the answer.
        """
        by_record = {step_codec.signal_name(signal): signal for signal in signals}
        records = self._journal.done.copy()  # Another thread may add one.
        for name, payload in records.items():
            if name in by_record:
                return by_record[name], payload
        return None

    def _deadline(self, name: str, signals: Sequence[str], seconds: float | None) -> Work:
        """Return the wait's recorded deadline, or None if it has no timeout."""
        if name in signals:
            if seconds is None:
                return None
            return (yield from self._waits.deadline(name, seconds, WaitKind.SIGNAL))
        text = self._journal.done[name]["until"]
        return None if text is None else parse_instant(text)

    @property
    def refusal(self) -> Fail | None:
        """The error that fails the task if Orbit cannot watch all the signals of its waits for any of several.

        Orbit watches only WAIT_SIGNALS_MAX signals at a time. That merely delays a wait for one signal, but could make
        a wait for any of several hang.
        """
        # `pending` is the wait that the attempt reports to Orbit, so it lists the signals that will be watched.
        if self._alternatives.issubset(self._waits.pending.get("signals", ())):
            return None
        rule = f"with wait_for_any, all branches together can wait for at most {WAIT_SIGNALS_MAX} signals"
        return Fail("STEP_LIMIT", rule)


def checked_signals(names: Iterable[str]) -> list[str]:
    """Return the distinct names. Raises ConfigError."""
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise ConfigError(f"wait_for_any: names must be a list of signal names, not {names!r}")
    checked = {checked_name(name, "a signal's name", length_max=SIGNAL_NAME_LENGTH_MAX): None for name in names}
    if not 1 <= len(checked) <= WAIT_SIGNALS_MAX:
        raise ConfigError(f"wait_for_any: names must have 1 to {WAIT_SIGNALS_MAX} elements, not {len(checked)}")
    return list(checked)
