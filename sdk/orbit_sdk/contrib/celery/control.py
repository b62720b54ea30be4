"""Answers Celery's remote control commands from the project's database. No message goes to a worker."""

import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from celery import Celery
from celery.app.control import Control
from kombu import Connection
from kombu.matcher import match

from orbit_sdk.contrib.celery import unsupported
from orbit_sdk.contrib.celery.broker import SCHEME
from orbit_sdk.contrib.celery.connections import call_anywhere
from orbit_sdk.contrib.celery.project import require_django
from orbit_sdk.models import workflow_calls
lazy from orbit_sdk.contrib.celery.storage import inspection, revocations  # They need Django's apps.

Replies = list[dict[str, Any]]

_REVOKING = ("revoke", "terminate", "revoke_by_stamped_headers")
_RESTART = "Restart the worker with another {}"
_ADVICE = {
    "rate_limit": "Change the task's rate_limit, or run `manage.py orbit_cli queue limits --start-rate`",
    "time_limit": "Change the task's time_limit, and restart the worker",
    "add_consumer": _RESTART.format("list of queues"),
    "cancel_consumer": "Run `manage.py orbit_cli queue pause`",
    **dict.fromkeys(("pool_grow", "pool_shrink", "autoscale"), _RESTART.format("--concurrency")),
    **dict.fromkeys(("shutdown", "pool_restart"), "Send SIGTERM to the worker"),
    "revoked": "Read AsyncResult(id).state, or search Orbit's admin site for the ID",
}


class OrbitControl(Control):
    """The class of `app.control`."""

    def broadcast(
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: Sequence[str] | None = None,
        connection: Connection | None = None,
        reply: bool = False,
        timeout: float | None = None,
        limit: int | None = None,
        callback: Callable[[dict[str, Any]], object] | None = None,
        channel: object = None,
        pattern: str | None = None,
        matcher: str | None = None,
        **more: Any,
    ) -> Replies | None:
        """Celery's own methods, such as `revoke()`, all call this one."""
        arguments = {**(arguments or {}), **more}
        if connection is not None and connection.transport.driver_type != SCHEME:
            raise unsupported("commands on a connection to another broker", "Use a Celery app that has that broker")
        if destination is not None and not isinstance(destination, list | tuple):
            raise ValueError(f"destination must be a list or a tuple, not {destination!r}")
        if command in _REVOKING and (destination or pattern):
            raise unsupported(f"{command}() with a destination or a pattern", "Omit it to reach every worker")
        require_django()
        answers = call_anywhere(partial(_execute, self.app, command, arguments))
        if not reply:
            return None
        replies = []
        for node, answer in answers.items():
            if destination and node not in destination:
                continue
            if pattern and not match(node, pattern, matcher):
                continue
            replies.append({node: answer})
        if limit:
            replies = replies[:limit]
        if callback is not None:
            for node_reply in replies:
                callback(node_reply)
        return replies


def _execute(app: Celery, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
    if command in _REVOKING:
        answer = _revoke(app, command, arguments)
        return {node.name: {"ok": answer} for node in inspection.nodes()}
    if command not in inspection.QUESTIONS:
        raise unsupported(f"the control command {command!r}", _ADVICE.get(command, "Use Orbit's admin site instead"))
    return {node.name: inspection.QUESTIONS[command](node, arguments) for node in inspection.nodes()}


def _revoke(app: Celery, command: str, arguments: dict[str, Any]) -> str:
    terminates = command == "terminate" or arguments.get("terminate")
    # The signal 0 lets a running task finish.
    signal_number = _signal_number(arguments.get("signal") or "TERM") if terminates else 0
    if command == "revoke_by_stamped_headers":
        stamps = _stamps_in(arguments.get("headers"))
        terminated_ids = revocations.revoke_stamps(app, stamps, signal_number)
        return f"headers {stamps} {'revoked' if terminated_ids else 'flagged as revoked, but not terminated'}"
    id_or_ids = arguments["task_id"]
    if not isinstance(id_or_ids, list | tuple | set):
        id_or_ids = [id_or_ids]
    ids = [str(celery_id) for celery_id in id_or_ids if celery_id is not None]
    workflow_calls.cancel(lambda: revocations.revoke(app, ids, signal_number), target=" ".join(sorted(ids)))
    return f"tasks {ids} flagged as revoked"


def _stamps_in(headers: object) -> Mapping[str, Any]:
    """The command line gives stamps as a list of "name=value"."""
    if isinstance(headers, Mapping):
        return headers
    if not isinstance(headers, list | tuple) or not all(isinstance(pair, str) and "=" in pair for pair in headers):
        raise ValueError(f"headers must be a dictionary, or a list of 'name=value' strings, not {headers!r}")
    stamps: dict[str, list[str]] = {}
    for pair in headers:
        name, value = pair.split("=", 1)
        stamps.setdefault(name, []).append(value)
    return stamps


def _signal_number(name_or_number: str | int) -> int:
    """POSIX does not fix the number of SIGUSR1, so a caller on Windows cannot know it. Raises Unsupported."""
    numbers = {"SIGTERM": 15, "SIGKILL": 9}
    if sys.platform != "win32":
        numbers["SIGUSR1"] = int(signal.SIGUSR1)
    for name, number in numbers.items():
        if name_or_number in (number, name, name.removeprefix("SIG")):
            return number
    if sys.platform == "win32":
        raise unsupported(f"revoke() with the signal {name_or_number} on Windows", "Use SIGTERM or SIGKILL")
    raise unsupported(f"revoke() with the signal {name_or_number}", "Use SIGTERM, SIGKILL or SIGUSR1")
