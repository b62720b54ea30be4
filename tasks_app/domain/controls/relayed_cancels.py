"""Applies the cancels that a relay delivers from a project's outbox. `defer` asks for the first pass only."""

import time
from collections.abc import Iterator, Mapping
from typing import Annotated, Final

from tasks_app.contract.declarations import (
    Fault,
    Id,
    Message,
    Name,
    Omittable,
    choice,
    count,
    length,
)
from tasks_app.contract.outbox.commands import CANCELS_MAX
from tasks_app.contract.outbox.rows import Status
from tasks_app.contract.outbox.tree_cancels import SCOPES, CancelAnswer, CancelRequest, out_of_scope_message
from tasks_app.domain.audit import Actor
from tasks_app.domain.merging.merged_calls import Calls
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.domain.workflows.trees import Cancel, Outcome, Scope, cancel_tasks
from tasks_app.errors import FailedPrecondition
from tasks_app.limits import REASON_LENGTH_MAX

WORK_SECONDS: Final = 0.25  # A larger tree takes several requests, because the relay's other work waits meanwhile.
_PENDING: Final = {Outcome.DEFERRED: Status.DEFERRED.value, Outcome.UNFINISHED: Status.UNFINISHED.value}
_Names = Annotated[tuple[Name, ...], count(1, CANCELS_MAX)]


class Reasoned(Message, kw_only=True):
    reason: Annotated[Omittable[str], length(1, REASON_LENGTH_MAX)] = None


class RelayedCancel(Reasoned):
    task_id: Id
    scope: Annotated[Omittable[str], choice(SCOPES)] = None
    defer: bool = False
    require_unfinished: bool = False
    # These select the calls to cancel, if several share the task. `calls` are references.
    calls: _Names = ()
    tags: _Names = ()

    def conflicts(self) -> Iterator[Fault]:
        if self.defer and self.scope is None:
            yield Fault("scope", "is required with defer")

    def request(self) -> CancelRequest:
        return CancelRequest(
            self.reason, self.scope or "TASK", self.defer, self.require_unfinished, self.calls, self.tags
        )


def cancel_for_relay(
    principal: Principal, requests: Mapping[str, CancelRequest], actor: Actor
) -> dict[str, CancelAnswer]:
    """Applies the cancels, and answers by task ID. A task that is missing or out of scope has no answer."""
    cancels = {task_id: cancel_of(request, actor) for task_id, request in requests.items()}
    ends_at = time.monotonic() + WORK_SECONDS
    done = cancel_tasks(principal, cancels, is_over=lambda: time.monotonic() >= ends_at)
    answers = {}
    for task_id, outcome in done.outcomes.items():
        error = done.errors.get(task_id)
        # `done.refused` has the descendants that are outside the principal's scope.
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
