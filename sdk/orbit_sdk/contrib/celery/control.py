"""Answers Celery's remote control commands from the project's database."""

import signal
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NoReturn

from celery.app.control import Control
from celery.platforms import signals
from kombu import Connection
from kombu.matcher import match

from orbit_sdk.contrib.celery.broker import SCHEME
from orbit_sdk.contrib.celery.errors import unsupported
from orbit_sdk.contrib.celery.project import require_django
from orbit_sdk.contrib.celery.threads import outside_event_loop

Replies = list[dict[str, Any]]

_REVOKING = ("revoke", "terminate")
_RESTART = "Restart `manage.py orbit` with another {}"
_ADVICE = {
    "purge": "Run `orbit task cancel-all`, or cancel the tasks in Orbit's admin site",
    "rate_limit": "Change the task's rate_limit, or run `orbit queue limits --start-rate`",
    "time_limit": "Change the task's time_limit, and restart `manage.py orbit`",
    "add_consumer": _RESTART.format("--queue, or without one to serve all queues"),
    "cancel_consumer": "Run `orbit queue pause`",
    **dict.fromkeys(("pool_grow", "pool_shrink", "autoscale"), _RESTART.format("--concurrency")),
    **dict.fromkeys(("shutdown", "pool_restart"), "Send SIGTERM to `manage.py orbit`"),
    "reserved": "Count the waiting tasks with channel.client.llen(queue), or list them in Orbit's admin site",
    **dict.fromkeys(("query_task", "revoked"), "Read AsyncResult(id).state, or search Orbit's admin site for the ID"),
    "revoke_by_stamped_headers": "Call revoke() with the IDs of the tasks",
}


class OrbitControl(Control):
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
        arguments = {**(arguments or {}), **more}
        if connection is not None and connection.transport.driver_type != SCHEME:
            raise unsupported("commands on a connection to another broker", "Use a Celery app that has that broker")
        if destination is not None and not isinstance(destination, list | tuple):
            raise ValueError(f"destination must be a list or a tuple, not {destination!r}")
        if command in _REVOKING and (destination or pattern):
            raise unsupported(f"{command}() with a destination or a pattern", "Omit it to reach every worker")
        if command == "registered" and any(arguments.values()):
            raise unsupported("registered() with arguments", "Read the attributes of tasks from app.tasks")
        require_django()
        from orbit_sdk.contrib.celery.reconnection import reconnecting  # It needs Django's apps.

        answers = outside_event_loop(partial(reconnecting, partial(_execute, command, arguments)))
        if not reply:
            return None
        replies = [
            {node: answer}
            for node, answer in answers.items()
            if (not destination or node in destination) and (not pattern or match(node, pattern, matcher))
        ][: limit or None]
        if callback is not None:
            for one in replies:
                callback(one)
        return replies

    def purge(self, connection: object = None) -> NoReturn:
        _refuse("purge")

    discard_all = purge


def _execute(command: str, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the answer of each worker by its node name."""
    from orbit_sdk.contrib.celery import inspection, revocations  # They need Django's apps.

    if command in _REVOKING:
        given = arguments["task_id"]
        ids = [str(one) for one in (given if isinstance(given, list | tuple | set) else [given]) if one is not None]
        terminates = command == "terminate" or arguments.get("terminate")
        revocations.revoke(ids, _signal_number(arguments.get("signal") or "TERM") if terminates else 0)
        return {node.name: {"ok": f"tasks {ids} flagged as revoked"} for node in inspection.nodes()}
    if command not in inspection.QUESTIONS:
        _refuse(command)
    return {node.name: inspection.QUESTIONS[command](node, arguments) for node in inspection.nodes()}


def _signal_number(given: str | int) -> int:
    number = int(signals.signum(given))
    if number not in (signal.SIGTERM, signal.SIGKILL, signal.SIGUSR1):
        raise unsupported(f"revoke() with the signal {given}", "Use SIGTERM, SIGKILL or SIGUSR1")
    return number


def _refuse(command: str) -> NoReturn:
    raise unsupported(f"the control command {command!r}", _ADVICE.get(command, "Use Orbit's admin site instead"))
