"""Applies the cancels that a relay delivers from a project's outbox.

A request's scope is TASK for the task alone. Every other scope includes its descendants.

With `defer`, the relay has further tasks to cancel, so a task whose end would let others start is answered DEFERRED and
canceled later. UNFINISHED means that the time ran out.
"""

import time
from collections.abc import Mapping
from typing import Final

from tasks_app.domain.audit import Actor
from tasks_app.domain.tasks.cancels.merged_calls import Calls
from tasks_app.domain.tasks.workflows.trees import Cancel, Outcome, Scope, cancel_tasks
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.errors import FailedPrecondition, InvalidArgument, require_length
from tasks_app.limits import NAME_LENGTH_MAX, REASON_LENGTH_MAX
from tasks_app.shared.outbox.commands import CANCELS_MAX
from tasks_app.shared.outbox.rows import Status
from tasks_app.shared.outbox.tree_cancels import SCOPES, CancelAnswer, CancelRequest, out_of_scope_message
from tasks_app.wire.json_fields import Fields, read_string
from tasks_app.wire.printable import printable_fault

WORK_SECONDS: Final = 0.25  # A larger tree takes several requests, because the relay's other work waits meanwhile.
_PENDING: Final = {Outcome.DEFERRED: Status.DEFERRED.value, Outcome.UNFINISHED: Status.UNFINISHED.value}
MEMBERS: Final = CancelRequest._fields


def cancel_for_relay(
    principal: Principal, requests: Mapping[str, CancelRequest], actor: Actor
) -> dict[str, CancelAnswer]:
    """Cancels the tasks for up to `WORK_SECONDS`, and returns the answers by task ID.

    An answer that is `pending` tells the relay to send the cancel again. Tasks that are missing or outside the
    principal's scope have no answer.
    """
    cancels = {task_id: cancel_of(request, actor) for task_id, request in requests.items()}
    ends_at = time.monotonic() + WORK_SECONDS
    done = cancel_tasks(principal, cancels, is_over=lambda: time.monotonic() >= ends_at)
    answers = {}
    for task_id, outcome in done.outcomes.items():
        error = done.errors.get(task_id)
        if error is None and outcome not in _PENDING and task_id in done.refused:
            message = out_of_scope_message(len(done.refused[task_id]))
            answers[task_id] = CancelAnswer(refusal=message, refusal_code="PERMISSION_DENIED")
        elif error is None:
            answers[task_id] = CancelAnswer(pending=_PENDING.get(outcome))
        elif isinstance(error, FailedPrecondition):
            answers[task_id] = CancelAnswer(refusal=error.message)
    return answers


def cancel_of(request: CancelRequest, actor: Actor) -> Cancel:
    return Cancel(
        actor,
        request.reason,
        Scope.TASK if request.scope == "TASK" else Scope.TREE,
        is_final=not request.defer,
        requires_unfinished=request.require_unfinished,
        calls=Calls(request.calls, request.tags),
    )


def read_request(task: Fields) -> CancelRequest:
    """Parses one cancel. Its scope defaults to the task alone, but a cancel with `defer` must name one."""
    scope, defer = task.string("scope"), bool(task.boolean("defer"))
    needs_valid_scope = scope is not None or defer
    if needs_valid_scope and scope not in SCOPES:
        raise InvalidArgument.field("scope", f"must be one of {', '.join(SCOPES)}")
    require_unfinished = bool(task.boolean("require_unfinished"))
    calls, tags = _names(task, "calls"), _names(task, "tags")
    return CancelRequest(reason_in(task), scope or "TASK", defer, require_unfinished, calls, tags)


def reason_in(cancel: Fields) -> str | None:
    reason = cancel.string("reason")
    require_length("reason", reason, 1, REASON_LENGTH_MAX)
    return reason


def _names(task: Fields, member: str) -> tuple[str, ...]:
    names = tuple(read_string(node) for node in task.elements(member, at_least=1, at_most=CANCELS_MAX) or ())
    for name in names:
        if reason := printable_fault(name, length_max=NAME_LENGTH_MAX):
            raise InvalidArgument.field(task.path(member), reason)
    return names
