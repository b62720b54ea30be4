"""Lists the worker's log events with their levels and texts, and logs or prints them."""

import asyncio
import contextvars
import json
import logging
import os
import queue
import sys
import threading
import time
from dataclasses import dataclass
from logging import DEBUG, ERROR, INFO, WARNING
from typing import Any

from orbit_sdk.encoding.safe_text import escape_line
from orbit_sdk.worker.reporting.json_output import is_console
from orbit_sdk.worker.reporting.observers import errors_printed

logger = logging.getLogger("orbit_sdk.worker")

# These events are printed, unless the worker is quiet. The names of events and fields are public.
_PRINTED = {
    "started": (
        INFO,
        "worker {name}: queues {queues}; handlers {handlers}; "
        "concurrency {concurrency}, prefetch {prefetch}; node {node}",
    ),
    "reconnected": (INFO, "reconnected to node {node}, {running} running"),
    "unreachable": (WARNING, "cannot connect to {url}: {reason}; retrying"),
    "node_too_old": (ERROR, "the server at {url} is older than {version}: upgrade the server; retrying"),
    "disconnected": (WARNING, "connection lost: {reason}; {running} running"),
    "task_ended": (DEBUG, "{handler} {task_id} {state} in {seconds} s"),
    "task_failed": (DEBUG, "{handler} {task_id} failed in {seconds} s, now {state}: {code}: {message}"),
    "task_reconciled": (INFO, "{handler} {task_id} was reconciled as {finding}, now {state}"),
    "late_result": (INFO, "the late result of attempt {attempt_id} resolved task {task_id}"),
    "draining": (INFO, "draining: {running} running, at most {drain_timeout} s"),
    "node_drains": (INFO, "node {node} is draining: {running} running"),
    "paused": (INFO, "paused: {running} running"),
    "resumed": (INFO, "resumed"),
    "refused": (ERROR, "refused: {reason}"),
    "api_refused": (ERROR, "this worker cannot submit child tasks, so workflows that have them will fail: {reason}"),
    "stuck": (
        ERROR,
        "{handler} {task_id} did not stop after its attempt ended: reusing its slot, {stuck} stuck in total",
    ),
    "stalled": (
        ERROR,
        "the worker could not renew leases for {seconds} s while running {handlers}. Unless the process was suspended "
        "or short of CPU, a call into C code held the GIL: give that task process=True",
    ),
    "loop_blocked": (WARNING, "a coroutine blocks the event loop: taking no async tasks until it continues"),
    "observers_blocked": (WARNING, "{reason}: taking no tasks until they continue"),
    "events_dropped": (WARNING, "{count} lines were dropped because the output was blocked"),
    "restart_needed": (ERROR, "the worker needs a restart: {reason}"),
    "supervising": (INFO, "supervisor {pid}: {processes} worker processes"),
    "recycling": (INFO, "replacing worker {name}: {reason}; {running} running"),
    "process_failed": (ERROR, "{reason}; starting another in {seconds} s"),
    "process_silent": (
        ERROR,
        "worker process {pid} has not responded for {seconds} s: {action}. "
        "If a task holds the GIL, declare it with process=True",
    ),
    "drain_failed": (ERROR, "{reason} while it was draining"),
    "memory_limit_too_low": (
        WARNING,
        "--max-memory is {limit}, but a new process already uses {used} MiB: each is replaced after its first tasks",
    ),
    "stopped": (INFO, "stopped: {left} attempts left unfinished"),
}
# These events occur for each task. They are logged at DEBUG, to keep logs short, but printed at these levels.
_LEVELS_WHEN_PRINTED = {"task_ended": INFO, "task_failed": WARNING}
# Events outside `_PRINTED` are only logged.
EVENTS = _PRINTED | {
    "connected": (INFO, "connected to node {node}, session {session}, {held} attempts held"),
    "node_changed": (INFO, "trying the node at {url}"),
    "node_not_found": (WARNING, "{reason}; trying {url} again"),
    "credential_renewed": (INFO, "the token was rotated: reloaded {path}"),
    "lease_lost": (WARNING, "attempt {attempt_id} of task {task_id} lost its lease"),
    "result_discarded": (
        WARNING,
        "the result of attempt {attempt_id} of task {task_id} was discarded: its lease was lost",
    ),
    "left_to_its_lease": (WARNING, "attempt {attempt_id} of task {task_id} was abandoned: its lease will expire"),
    "report_refused": (ERROR, "the result of attempt {attempt_id} was rejected: {code}: {message}"),
    "answer_refused": (ERROR, "the answer about {handler} {task_id} was rejected: {code}: {message}"),
    "progress_refused": (WARNING, "a progress update of attempt {attempt_id} was rejected: {message}"),
    "not_started": (DEBUG, "attempt {attempt_id} was not started: {code}"),
    "revoked": (DEBUG, "reservation {attempt_id} was revoked: {reason}"),
    "error": (WARNING, "the node returned error {code}: {message}"),
    "unknown_message": (DEBUG, "ignored a message of unknown type: {kind}"),
}
_TIMED_OUT = "attempt {attempt_id} of task {task_id} exceeded its timeout of {timeout} s"
# If an event has the given field and its value is true, this text describes the event instead.
_VARIANTS = {
    "draining": ("unlimited", "draining: {running} running"),
    "task_ended": ("waits_for", "{handler} {task_id} ran for {seconds} s and waits for {waits_for}"),
    "task_failed": (
        "will_retry",
        "{handler} {task_id} failed in {seconds} s on attempt {attempt} and will be retried: {code}: {message}",
    ),
    "lease_lost": ("timeout", _TIMED_OUT + " and did not stop"),
    "result_discarded": ("timeout", _TIMED_OUT + ": its result was discarded"),
    "left_to_its_lease": ("timeout", _TIMED_OUT + " and was abandoned"),
}

EVENTS_MAX = 10_000
FLUSH_SECONDS = 5.0
_POLL_SECONDS = 0.005
# After a task's line, further lines gather for this long, because waking the thread costs more than writing one.
_GATHER_SECONDS = 0.02


@dataclass(frozen=True)
class EventLog:
    """Prints or logs events in the calling thread."""

    quiet: bool = True
    as_json: bool = False

    def emit(self, event: str, **fields: Any) -> None:
        with errors_printed(f"logging the event {event!r}"):
            self._emit(event, fields)

    def ignores(self, event: str) -> bool:
        return self.quiet and not logger.isEnabledFor(EVENTS[event][0])

    def _emit(self, event: str, fields: dict[str, Any]) -> None:
        level, template = EVENTS[event]
        if event in _VARIANTS:
            field_name, variant = _VARIANTS[event]
            if fields.get(field_name):
                template = variant
        if event in _PRINTED and not self.quiet and _has_stdout():
            self._print_event(event, _LEVELS_WHEN_PRINTED.get(event, level), template, fields)
        elif logger.isEnabledFor(level):
            logger.log(level, _format(template, fields), extra={"orbit_event": event, "orbit_fields": fields})

    def _print_event(self, event: str, level: int, template: str, fields: dict[str, Any]) -> None:
        # People and scripts wait for the line of "started", so only a level on Orbit's own loggers can hide it.
        threshold = _own_level() if event == "started" else configured_level()
        if level < threshold or level <= logger.manager.disable:  # `logging.disable()` sets the latter.
            return
        if self.as_json:
            if event in ("stalled", "process_silent"):  # The fields alone do not give the remedy.
                fields["message"] = _format(template, fields)
            line = json.dumps({"event": event, "level": logging.getLevelName(level), **fields}, default=str)
        else:
            line = f"orbit: {_format(template, fields)}"
        _print(line)


def configured_level() -> int:
    """Return the log level that the program has chosen for the worker, or NOTSET if it has chosen none."""
    # The root logger starts at WARNING, so that level counts as a choice only if it writes to the console.
    own_level = _own_level()
    if own_level:
        return own_level
    root = logging.getLogger()
    was_chosen = root.level != WARNING or any(map(is_console, root.handlers))
    return root.level if was_chosen else logging.NOTSET


def _own_level() -> int:
    return logger.level or logging.getLogger("orbit_sdk").level


def _has_stdout() -> bool:
    return sys.stdout is not None and not getattr(sys.stdout, "closed", False)


def _print(line: str) -> None:
    try:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    except BrokenPipeError:
        # The pipe is closed. Redirect stdout, or every `print` in a task and the flush at exit would fail too.
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())
        raise


def _format(template: str, fields: dict[str, Any]) -> str:
    values = {name: ", ".join(value) if isinstance(value, list) else value for name, value in fields.items()}
    result = f" (result {fields['result_id']})" if "result_id" in fields else ""
    return escape_line(template.format(**values) + result)  # Error messages often quote a task's payload.


class EventQueue:
    """Writes events in a thread, so that a full pipe or a slow log handler cannot stop the worker's event loop."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._events: queue.SimpleQueue[tuple[str, dict[str, Any]] | None] = queue.SimpleQueue()
        self._dropped = 0
        variables = contextvars.copy_context()  # Log filters may read them.
        self._thread = threading.Thread(target=variables.run, args=(self._write,), name="orbit-events", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def emit(self, event: str, **fields: Any) -> None:
        if self._log.ignores(event):
            return
        if self._events.qsize() >= EVENTS_MAX:
            self._dropped += 1
            return
        if self._dropped:
            self._events.put(("events_dropped", {"count": self._dropped}))
            self._dropped = 0
        self._events.put((event, fields))

    async def close(self) -> None:
        self._events.put(None)
        deadline = time.monotonic() + FLUSH_SECONDS
        while self._thread.is_alive() and time.monotonic() < deadline:  # noqa: ASYNC110 (it waits for a thread)
            await asyncio.sleep(_POLL_SECONDS)

    def _write(self) -> None:
        for event, fields in iter(self._events.get, None):
            self._log.emit(event, **fields)
            if event == "task_ended" and self._events.empty():
                time.sleep(_GATHER_SECONDS)
