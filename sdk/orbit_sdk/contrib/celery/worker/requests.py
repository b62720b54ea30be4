"""Builds Celery's `Request` for a delivery, and gives Celery the conclusions and log records that its tracer misses.

Those conclusions are a revoke, a hard time limit and a lost worker. `@concealed` masks the request's secret arguments
during a function, and activates its tenant.
"""

import logging
from contextlib import suppress
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import Task, signals, states
from celery.exceptions import Reject, TaskRevokedError
from celery.worker.request import Request

from orbit_sdk.contrib.celery import internals
from orbit_sdk.contrib.celery.messages import Message
from orbit_sdk.contrib.celery.models import Delivery, DeliveryState
from orbit_sdk.contrib.celery.project import this_worker
from orbit_sdk.contrib.celery.storage import deliveries
from orbit_sdk.contrib.celery.storage.deliveries import Conclusion
from orbit_sdk.contrib.celery.storage.statements import read_committed
from orbit_sdk.contrib.celery.worker import presence
from orbit_sdk.contrib.celery.worker.commits import Commit, call_hook, forget_result
from orbit_sdk.contrib.celery.worker.concealing import concealed
from orbit_sdk.encoding.safe_text import text_of
from orbit_sdk.worker.outcomes import Fail, clean_message, report_of_exception, truncated_traceback

EXPIRED = "expired"

_strategy_log = logging.getLogger("celery.worker.strategy")
_request_log = logging.getLogger("celery.worker.request")


def request_for(task: Task, delivery: Delivery, message: Message) -> Request:
    """Raises Fail if the message cannot be decoded, or if `accept_content` forbids that."""
    kombu_message = message.as_kombu(task.app.conf.accept_content, redelivered=delivery.is_repeated)
    try:
        request = Request(kombu_message, app=task.app, task=task, hostname=this_worker().hostname)
        # The body's third item has the chain, chord and callbacks.
        request.request_dict.update(kombu_message.payload[2] or {}, is_eager=False)
    except Exception as error:  # A serializer can raise anything.
        raise Fail(type(error).__name__, f"the message cannot be read: {text_of(error)}") from error
    _drop_completed_canvas(request.request_dict, delivery)
    return request


def request_without_body(task: Task, message: Message) -> Request:
    """Build a request that is enough to store an unreadable message's result."""
    empty: tuple[object, ...] = ((), {}, {})
    return Request(message.as_kombu([]), app=task.app, task=task, body=empty, decoded=True)


def _drop_completed_canvas(request: dict[str, Any], delivery: Delivery) -> None:
    """Keep a replay from sending the chain and callbacks again, and from being counted twice by its chord.

    `has_succeeded` and `has_ended` describe the delivery's earlier runs. If the chord's member is a chain, its failure
    was counted on behalf of its later steps, so they must not be counted either.
    """
    if delivery.has_succeeded:
        request.update(chain=None, callbacks=None)
    if delivery.has_ended:
        request["chord"] = None
        for later in request.get("chain") or ():
            later["options"].pop("chord", None)


def reopen(task: Task, payload: Any, delivery: Delivery, task_id: str) -> None:
    """Queue the delivery again for the replay `task_id`."""
    with read_committed():
        if deliveries.reopen(delivery, task_id):
            _forget_outcome(task, payload, delivery)


def _forget_outcome(task: Task, payload: Any, delivery: Delivery) -> None:
    """Make a replayed task and the rest of its chain PENDING again.

    Results in a chord are left alone, because the chord would not end with a pending member.
    """
    with suppress(Fail):  # The replay itself reports an invalid message.
        # An empty delivery has no earlier run, so the request keeps its whole canvas.
        request = request_for(task, Delivery(), deliveries.message_of(delivery, payload))
        later_steps = () if delivery.has_succeeded else request.request_dict.get("chain") or ()
        step_options = [step["options"] for step in later_steps]
        if any(options.get("chord") for options in (request.request_dict, *step_options)):
            return
        for celery_id in (request.id, *(options.get("task_id") for options in step_options)):
            if celery_id:
                forget_result(task, celery_id)


def failure_of(error: BaseException) -> Conclusion:
    report = report_of_exception(error, asked_to_stop=False, with_traceback=False)
    details = {"traceback": truncated_traceback(error)}
    return Conclusion(
        DeliveryState.FAILURE, {"code": report.code, "message": clean_message(report.message), "details": details}
    )


@concealed
def fail(request: Request, delivery: Delivery, error: Exception) -> None:
    """Store the task's failure, and then call its errbacks, hooks and receivers.

    Do nothing if `delivery` is *stale*, which means that its row has changed since it was read.
    """
    commit = Commit(request, delivery, failure_of(error), lambda: store_failure(request, error))
    if commit.write():
        # No time limit stops these hooks, so slow ones are shown in `inspect().active()`.
        with presence.watching_hooks(request, delivery.reference):
            commit.call_errbacks()
            announce_failure(request, error)
            log_failure_outside_tracer(request, error)


def store_failure(request: Request, error: Exception) -> None:
    context = internals.context_of(request)
    request.task.backend.mark_as_failure(request.id, error, request=context, store_result=request.store_errors)


def announce_failure(request: Request, error: Exception) -> None:
    """Call the hooks and receivers that Celery's worker calls after a hard time limit or `Reject`."""
    task, args, kwargs = request.task, request.args, request.kwargs
    try:  # `ExceptionInfo` describes the exception that is being handled.
        raise error
    except Exception:
        info = ExceptionInfo()
    task.request_stack.push(internals.context_of(request))
    try:
        if not isinstance(error, Reject):
            call_hook(task.on_failure, error, request.id, args, kwargs, info)
            call_hook(task.after_return, states.FAILURE, error, request.id, args, kwargs, None)
        call = {"task_id": request.id, "args": args, "kwargs": kwargs, "einfo": info}
        call_hook(signals.task_failure.send, sender=task, exception=error, traceback=error.__traceback__, **call)
    finally:
        task.request_stack.pop()


@concealed
def revoke(request: Request, delivery: Delivery, reason: str, signal: int | None = None) -> Conclusion:
    """Store the task as REVOKED and send `task_revoked`, unless `delivery` is stale. Always return the conclusion."""
    backend = request.task.backend
    context = internals.context_of(request)
    conclusion = Conclusion(DeliveryState.REVOKED, reason)

    def store() -> None:
        common = {"request": context, "store_result": request.store_errors}
        if context.chain:  # `mark_as_revoked` would leave the rest of the chain, and its chord, pending forever.
            backend.mark_as_failure(
                request.id, TaskRevokedError(reason), state=states.REVOKED, call_errbacks=False, **common
            )
        else:
            backend.mark_as_revoked(request.id, reason, **common)

    commit = Commit(request, delivery, conclusion, store)
    if commit.write():
        with presence.watching_hooks(request, delivery.reference):
            # The task's own errbacks are not called. But the revoke fails the task's chord, which may have errbacks.
            commit.call_errbacks()
            cause = {"terminated": signal is not None, "signum": signal, "expired": reason == EXPIRED}
            call_hook(signals.task_revoked.send, request.task, request=context, **cause)
    return conclusion


def log_received(request: Request) -> None:
    if _strategy_log.isEnabledFor(logging.INFO):
        arguments = {"args": request.argsrepr, "kwargs": request.kwargsrepr}
        data = {"id": request.id, "name": request.name, "eta": request.eta, **arguments}
        _strategy_log.info(internals.received_format(), data, extra={"data": data})


def log_soft_limit(seconds: float, name: str, celery_id: str) -> None:
    _request_log.warning("Soft time limit (%ss) exceeded for %s[%s]", seconds, name, celery_id)


def log_hard_limit(seconds: float, name: str, celery_id: str) -> None:
    _request_log.error("Hard time limit (%ss) exceeded for %s[%s]", seconds, name, celery_id)


def log_failure_outside_tracer(request: Request, error: Exception) -> None:
    data = {"id": request.id, "name": request.name}
    _request_log.error("Task handler raised error: %r", error, exc_info=error, extra={"data": data})


def log_failure_without_result(name: str, task_id: str, reason: str) -> None:
    """Log a failure that Celery's result backend does not show, such as that of an invalid payload."""
    _request_log.error("Task %s (%s in Orbit) failed: %s", name, task_id, reason)
