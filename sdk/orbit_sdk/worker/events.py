"""Lists the worker's log events, and logs or prints them."""

import json
import logging
import os
import sys
from dataclasses import dataclass
from logging import DEBUG, ERROR, INFO, WARNING
from typing import Any

from orbit_sdk.encoding.terminal_text import escape_line
from orbit_sdk.worker.observers import errors_printed

logger = logging.getLogger("orbit_sdk.worker")

# Changes of state: printed by `Worker.run`, and logged by a quiet worker.
_PRINTED = {
    "started": (
        INFO,
        "worker {name}: queues {queues}; handlers {handlers}; {concurrency} at once, {prefetch} held; node {node}",
    ),
    "reconnected": (INFO, "connected again to node {node}, {running} running"),
    "unreachable": (WARNING, "cannot connect to {url}: {reason}; trying again"),
    "disconnected": (WARNING, "connection lost: {reason}; {running} running"),
    "task_ended": (DEBUG, "{handler} {task_id} {state} in {seconds} s"),
    "task_failed": (DEBUG, "{handler} {task_id} failed in {seconds} s, now {state}: {code}: {message}"),
    "draining": (INFO, "draining: {running} running, at most {drain_timeout} s"),
    "node_drains": (INFO, "node {node} goes down: {running} running"),
    "paused": (INFO, "paused: {running} running"),
    "resumed": (INFO, "resumed"),
    "refused": (ERROR, "refused: {reason}"),
    "stuck": (
        ERROR,
        "{handler} {task_id} did not stop after its attempt was over: its slot is reused, {stuck} stuck in all",
    ),
    "restart_needed": (ERROR, "the worker needs a restart: {reason}"),
    "stopped": (INFO, "stopped: {left} attempts left to their leases"),
}
EVENTS = _PRINTED | {
    "connected": (INFO, "connected to node {node}, session {session}, {held} attempts held"),
    "credential_renewed": (INFO, "the token was rotated: reading {path} again"),
    "lease_lost": (WARNING, "attempt {attempt_id} of task {task_id} lost its lease: asked to stop"),
    "result_discarded": (
        WARNING,
        "the result of attempt {attempt_id} of task {task_id} is thrown away: its lease is lost",
    ),
    "left_to_its_lease": (WARNING, "attempt {attempt_id} of task {task_id} is left to its lease"),
    "report_refused": (ERROR, "the report of attempt {attempt_id} was refused: {code}: {message}"),
    "progress_refused": (WARNING, "a progress of attempt {attempt_id} was not taken: {message}"),
    "not_started": (DEBUG, "attempt {attempt_id} was not started: {code}"),
    "revoked": (DEBUG, "reservation {attempt_id} was taken back: {reason}"),
    "error": (WARNING, "the node says {code}: {message}"),
    "unknown_message": (DEBUG, "a message of an unknown kind: {kind}"),
}


@dataclass(frozen=True)
class EventLog:
    """Prints changes of state, one line each, unless it is `quiet`. Logs whatever it does not print."""

    quiet: bool = True
    as_json: bool = False

    def emit(self, event: str, **fields: Any) -> None:
        with errors_printed(f"logging the event {event!r}"):
            self._emit(event, fields)

    def _emit(self, event: str, fields: dict[str, Any]) -> None:
        level, template = EVENTS[event]
        if event in _PRINTED and not self.quiet and _has_stdout():
            if self.as_json:
                line = json.dumps({"event": event, **fields}, default=str)
            else:
                line = f"orbit: {_format(template, fields)}"
            _print(line)
        elif logger.isEnabledFor(level):
            logger.log(level, _format(template, fields), extra={"orbit_event": event, "orbit_fields": fields})


def _has_stdout() -> bool:
    return sys.stdout is not None and not getattr(sys.stdout, "closed", False)


def _print(line: str) -> None:
    try:
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader is gone for good. Every `print` of a task would fail too, and so would the flush at exit.
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())
        raise


def _format(template: str, fields: dict[str, Any]) -> str:
    values = {name: ", ".join(one) if isinstance(one, list) else one for name, one in fields.items()}
    return escape_line(template.format(**values))  # error messages often quote a task's payload
