"""What happened while Orbit ran a program, as far as the program and the world around it can see."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

WORK, CALL, WAIT = "work", "call", "wait"


@dataclass(eq=False)
class Run:
    """One call of the workflow's function, or of a step's."""

    outer: Run | None = None  # None for the workflow's function
    is_once: bool = False
    has_failed: bool = False
    is_interrupted: bool = False
    has_crashed: bool = False

    @property
    def is_in_unfinished_step(self):
        is_step = self.outer is not None
        return is_step and (self.has_failed or self.is_interrupted or self.outer.is_in_unfinished_step)

    @property
    def attempt(self):
        return self if self.outer is None else self.outer.attempt


@dataclass
class Event:
    """A piece of work, a call of another task, or the end of a wait or of a child."""

    kind: str
    label: str
    run: Run | None = None
    varies: bool = False
    handles_error: bool = False
    is_in_branch: bool = False
    has_returned: bool = False


class Ending(NamedTuple):
    state: str
    code: str | None = None
    message: str = ""

    def __str__(self):
        return self.state if self.code is None else f"{self.state} with {self.code}: {self.message}"


@dataclass
class History:
    events: list[Event] = field(default_factory=list)
    runs: list[Run] = field(default_factory=list)
    effects: Counter[str] = field(default_factory=Counter)  # work that was done, and tasks that have run
    # By label, what the world has answered each time: the rows of a query, or whether a piece of work failed.
    reads: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    failures: defaultdict[str, list[bool]] = field(default_factory=lambda: defaultdict(list))
    unsaved_reads: set[str] = field(default_factory=set)  # those that are not the result of a step
    interruptions: list[str] = field(default_factory=list)  # the kinds of those that took place
    trace: list[str] = field(default_factory=list)
    ending: Ending | None = None

    @property
    def has_changed_data(self):
        varying = Counter(event.label for event in self.events if event.varies)
        return self.has_changed_rows or any(calls > 1 for calls in varying.values())

    @property
    def has_changed_rows(self):
        return any(len(set(self.reads[label])) > 1 for label in self.unsaved_reads)

    @property
    def has_changed_answers(self):
        return any(len(set(answers)) > 1 for answers in (*self.reads.values(), *self.failures.values()))


def name_of(error):
    """Programs pass this to the tasks that report an error. Only the world's own errors have a fixed message."""
    return str(error) if type(error).__name__ in ("ConnectionError", "Declined") else type(error).__name__
