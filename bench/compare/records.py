"""Reads what the tasks recorded, and checks it."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.compare.programs.work import ACCOUNTS, DUE, RECORD, credit_of


class MeasurementFailed(Exception):
    """A system did not do what was asked, so the measurement has no result."""


class Start(NamedTuple):
    number: int
    at: float


def count_starts(path: Path) -> int:
    return path.stat().st_size // RECORD.size


def read_starts(path: Path) -> list[Start]:
    return [Start(*fields) for fields in RECORD.iter_unpack(path.read_bytes())]


def read_due_times(path: Path) -> list[float]:
    """Return the time at which each task was to be enqueued, by its number."""
    return [due for (due,) in DUE.iter_unpack(path.read_bytes())]


def verify(starts: Sequence[Start], tasks: int) -> None:
    """Raise MeasurementFailed unless the tasks from 0 to `tasks` - 1 each ran once, and no other task ran."""
    ran, expected = Counter(start.number for start in starts), Counter(range(tasks))
    if ran != expected:
        missing, surplus = (expected - ran).total(), (ran - expected).total()
        raise MeasurementFailed(f"of {tasks} tasks, {missing} did not run, and there were {surplus} extra runs")


def verify_no_repeats(starts: Sequence[Start]) -> None:
    """Raise MeasurementFailed if a task ran twice. This is for a backlog that is left unfinished."""
    if surplus := len(starts) - len({start.number for start in starts}):
        raise MeasurementFailed(f"there were {surplus} extra runs")


def verify_balances(balances: Mapping[int, int], numbers: Iterable[int]) -> None:
    """Raise MeasurementFailed unless the update of each of these tasks was committed once."""
    expected = dict.fromkeys(range(1, ACCOUNTS + 1), 0)
    for account, amount in map(credit_of, numbers):
        expected[account] += amount
    if wrong := sum(balances.get(account) != balance for account, balance in expected.items()):
        raise MeasurementFailed(f"the final value is wrong in {wrong} of {ACCOUNTS} rows")


def waits_ms(starts: Sequence[Start], due_times: Sequence[float], first: int) -> list[float]:
    """Return how long after its due time each task started, from the number `first` on."""
    return [(start.at - due_times[start.number]) * 1000 for start in starts if start.number >= first]
