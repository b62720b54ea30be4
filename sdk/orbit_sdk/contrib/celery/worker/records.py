"""Writes the log records that Celery's own consumer would write, because alerts and error trackers rely on them."""

import logging

from celery.worker.request import Request

from orbit_sdk.contrib.celery import internals

_strategy_log = logging.getLogger("celery.worker.strategy")
_request_log = logging.getLogger("celery.worker.request")


def received(request: Request) -> None:
    """The project may have replaced the format."""
    if _strategy_log.isEnabledFor(logging.INFO):
        arguments = {"args": request.argsrepr, "kwargs": request.kwargsrepr}
        data = {"id": request.id, "name": request.name, "eta": request.eta, **arguments}
        _strategy_log.info(internals.received_format(), data, extra={"data": data})


def soft_limit_exceeded(seconds: float, name: str, celery_id: str) -> None:
    _request_log.warning("Soft time limit (%ss) exceeded for %s[%s]", seconds, name, celery_id)


def hard_limit_exceeded(seconds: float, name: str, celery_id: str) -> None:
    _request_log.error("Hard time limit (%ss) exceeded for %s[%s]", seconds, name, celery_id)


def failed_outside_tracer(request: Request, error: Exception) -> None:
    """Log a failure that Celery's tracer has not logged, such as a hard time limit or a lost worker."""
    data = {"id": request.id, "name": request.name}
    _request_log.error("Task handler raised error: %r", error, exc_info=error, extra={"data": data})


def failed_without_result(name: str, task_id: str, reason: str) -> None:
    """Log a failure that Celery's result backend does not show, such as that of an invalid payload."""
    _request_log.error("Task %s (%s in Orbit) failed: %s", name, task_id, reason)
