"""Runs a project's bootsteps, which are Celery's plugins for the start and stop of a worker.

Celery's built-in steps never run, because Orbit does their work. A project's step may still require one, which then
affects only the order of the steps.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from graphlib import TopologicalSorter
from types import SimpleNamespace
from typing import Any

from celery import Celery
from celery.bootsteps import ConsumerStep, Step
from celery.utils.imports import symbol_by_name
from django.conf import settings
from kombu.asynchronous.timer import Timer

from orbit_sdk.contrib.celery import unsupported
from orbit_sdk.contrib.django.sharing.pooling import release_connections

_log = logging.getLogger("orbit_sdk.celery")
CHECK_ID = "orbit_celery.E013"  # the system check that reports unsupported bootsteps
ADVICE = "A bootstep gets app, hostname and timer. Move other code to a signal such as worker_ready"
TIMER_SECONDS_MAX = 0.5  # until the timer notices a newly scheduled call


@dataclass(eq=False)
class Consumer:
    """Takes the place of Celery's consumer in bootsteps and signals."""

    app: Celery
    hostname: str
    timer: Timer | None = None
    controller: Any = None
    steps: list[Step] = field(default_factory=list)

    @property
    def task_consumer(self) -> SimpleNamespace:
        """Receivers of `worker_ready` read the worker's queues from this."""
        return SimpleNamespace(queues=list(self.app.amqp.queues.consume_from.values()))


class Bootsteps:
    """The steps of the worker or of the consumer. Celery's worker creates this as its blueprint."""

    def __init__(self, steps: Iterable[type[Step] | str], **callbacks: object) -> None:
        self._kinds = in_order(steps)
        # This keeps every step alive, because signals hold only weak references to a step's receivers.
        self.steps: dict[str, Step] = {}
        self._visited: list[Step] = []  # those whose `start` was called, even if it failed
        self._started: list[Step] = []  # those whose `start` succeeded, and which must be stopped

    def apply(self, parent: Any, **options: object) -> None:
        """Create the steps. Those that can be started add themselves to `parent.steps`. Raises Unsupported."""
        for kind in self._kinds:
            with _refusing_on_error(kind):
                if need := unmet_need(kind):
                    raise TypeError(f"it needs {need}")
                self.steps[kind.name] = kind(parent, **options)
        for step in self.steps.values():
            with _refusing_on_error(type(step)):
                step.include(parent)

    def start(self, parent: Any, only: Callable[[Step], bool] = lambda step: True) -> None:
        """Start the steps that `only` selects. A later call starts the others, as after the template is forked."""
        pending = [step for step in parent.steps if step not in self._visited and only(step)]
        for step in pending:
            self._visited.append(step)
            with _refusing_on_error(type(step)):
                step.start(parent)
                self._started.append(step)

    def stop(self, parent: Any, *methods: str) -> None:
        """Call these methods of each started step. As in Celery, all but `close` are called in reverse order."""
        for method in methods:
            steps = self._started if method == "close" else reversed(self._started)
            for step in steps:
                try:
                    if hasattr(step, method):
                        getattr(step, method)(parent)
                except Exception:
                    _log.exception("The method %s() of the bootstep %s failed.", method, step.name)

    def human_state(self) -> str:
        """Celery's worker shows this in its `repr()`."""
        return "on Orbit"


def in_order(steps: Iterable[type[Step] | str]) -> list[type[Step]]:
    """Return the project's steps and those that they require, each after its requirements."""
    required: dict[type[Step], list[type[Step]]] = {}
    pending = sorted(map(symbol_by_name, steps), key=str)
    for kind in pending:  # The list grows during the loop, so that indirect requirements are found too.
        if kind not in required:
            required[kind] = [symbol_by_name(requirement) for requirement in kind.requires]
            pending.extend(required[kind])
    return [kind for kind in TopologicalSorter(required).static_order() if not kind.__module__.startswith("celery.")]


def unmet_need(kind: type[Step]) -> str | None:
    if issubclass(kind, ConsumerStep):
        return "a connection to a broker"
    return "Celery's event loop" if hasattr(kind, "register_with_event_loop") else None


@contextmanager
def _refusing_on_error(kind: type[Step]) -> Iterator[None]:
    """Turn a step's error into Unsupported, or into a warning if the project has silenced the system check."""
    try:
        yield
    except Exception as error:
        refusal = unsupported(f"the bootstep {kind.name}: {type(error).__name__}: {error}", ADVICE)
        if CHECK_ID not in settings.SILENCED_SYSTEM_CHECKS:
            raise refusal from error
        _log.warning("%s", refusal)


def run_timer(timer: Timer, stopping: threading.Event) -> None:
    """Make the timer's due calls. It has no thread of its own, so steps can use it before the template is forked."""
    for delay, entry in timer:
        if entry is not None:
            timer.apply_entry(entry)
            release_connections()
        pause = 0.0 if entry else min(delay or TIMER_SECONDS_MAX, TIMER_SECONDS_MAX)
        if stopping.wait(pause):
            return
