"""`orbit task cancel-all` and `run-all-now`: cancel or make due every task that matches a filter."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from functools import partial
from typing import Annotated, Any

from typer import BadParameter, Exit, Option, confirm

from orbit_sdk.cli.invocation import ExitCode, invocation
from orbit_sdk.cli.options import (
    Children,
    FairnessKeyFilter,
    HandlerFilter,
    Queue,
    TagFilter,
    Yes,
    normalized_id,
    one_tag,
)
from orbit_sdk.errors import ConfigError, InvalidArgument, InvalidRequest, OrbitError
from orbit_sdk.models.cancellations import CancelResult
from orbit_sdk.models.run_now import RunNowResult
from orbit_sdk.states import TaskState

# A cancellation can take several requests. These errors would end the first one, so nothing has been canceled.
_REJECTED_AT_ONCE = (ConfigError, InvalidArgument, InvalidRequest)


def cancel_all(
    queue: Queue = None,
    state: Annotated[
        list[TaskState] | None,
        Option(
            "--state",
            case_sensitive=False,
            metavar="STATE",
            help="SCHEDULED, READY, RESERVED or RUNNING. Can be repeated.",
        ),
    ] = None,
    handler: HandlerFilter = None,
    priority: Annotated[int | None, Option(help="Only tasks with this priority.")] = None,
    resource_key: Annotated[str | None, Option(help="Only tasks with this resource key.")] = None,
    fairness_key: FairnessKeyFilter = None,
    tag: TagFilter = None,
    parent: Annotated[str | None, Option(metavar="ID", help="Only the children of this task.")] = None,
    created_from: Annotated[str | None, Option(metavar="TIME", help="Only tasks accepted at or after TIME.")] = None,
    created_to: Annotated[str | None, Option(metavar="TIME", help="Only tasks accepted before TIME.")] = None,
    all_: Annotated[bool, Option("--all", help="Allow canceling without a filter.")] = False,
    children: Children = None,
    reason: Annotated[str | None, Option(help="Reason to record in the audit log.")] = None,
    dry_run: Annotated[bool, Option("--dry-run", help="Count the matching tasks and cancel nothing.")] = False,
    yes: Yes = False,
) -> None:
    """Cancel all unfinished tasks that match a filter; running ones are asked to stop."""
    filters: dict[str, Any] = {
        "queue": queue,
        "states": state or None,
        "handler": handler,
        "priority": priority,
        "resource_key": resource_key,
        "fairness_key": fairness_key,
        "tag": one_tag(tag),
        "parent_task_id": None if parent is None else normalized_id(parent),
        "created_from": _time(created_from, "--created-from"),
        "created_to": _time(created_to, "--created-to"),
    }
    if not all_ and all(value is None for value in filters.values()):
        raise BadParameter("pass a filter such as --queue, or --all to cancel every unfinished task")
    if not (yes or dry_run or _can_ask()):
        raise BadParameter("pass --yes to cancel without confirmation, or --dry-run to count the tasks")
    if dry_run or not yes:
        with invocation.spinner("counting"):
            preview = invocation.client.cancel_tasks(**filters, all_tasks=all_, dry_run=True)
        for effect in _other_effects(state, children=children is not False, has_parent=parent is not None):
            invocation.warn(effect)
        if dry_run:
            invocation.show(f"{task_count(preview.matched)} would be canceled", data=_as_json(preview))
            return
        if not confirm(f"Cancel {task_count(preview.matched)}?", err=True):
            invocation.warn("nothing was canceled")
            raise Exit(ExitCode.REFUSED)
        # The user confirmed only the tasks that were counted, so leave out those accepted since.
        filters["created_to"] = preview.created_to
    try:
        with invocation.spinner("canceling"):
            result = invocation.client.cancel_tasks(**filters, all_tasks=all_, children=children, reason=reason)
    except (OrbitError, KeyboardInterrupt) as error:
        if not isinstance(error, _REJECTED_AT_ONCE):
            invocation.warn("some tasks may already be canceled; run the command again to cancel the rest")
        raise
    invocation.show(_summary(result), data=_as_json(result))
    report_refused(result.refused)


def report_refused(task_ids: Sequence[str]) -> None:
    for task_id in task_ids:
        invocation.warn(f"the descendant {task_id} was not canceled: the credential cannot access its queue")
    if task_ids:
        raise Exit(ExitCode.REFUSED)


def _other_effects(states: list[TaskState] | None, *, children: bool, has_parent: bool) -> Iterator[str]:
    if children:
        yield "descendants would be canceled too, and are not counted unless they match"
    # Tasks that arrive later from an outbox have no parent, and are SCHEDULED or READY.
    matches_arriving_state = not states or TaskState.SCHEDULED in states or TaskState.READY in states
    if matches_arriving_state and not has_parent:
        yield "matching tasks that are still in an outbox would be canceled too, and are not counted"
    if not states or TaskState.RUNNING in states:
        yield "running tasks would be asked to stop, and may still finish"


def _can_ask() -> bool:
    return sys.stdin.isatty()


def _time(text: str | None, option: str) -> datetime | None:
    if text is None:
        return None
    rule = "must be a time with a time zone, such as 2026-12-27T08:30:00Z"
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise BadParameter(rule, param_hint=option) from None
    if moment.tzinfo is None:
        raise BadParameter(rule, param_hint=option)
    return moment


def task_count(count: int) -> str:
    return "1 task" if count == 1 else f"{count} tasks"


def _summary(result: CancelResult) -> str:
    others = {
        "asked to stop": result.cancel_requested,
        "skipped": result.skipped,
        "refused": len(result.refused),
    }
    counts = [f"{result.canceled} canceled", *(f"{count} {label}" for label, count in others.items() if count)]
    descendants = f"; descendants canceled: {result.children_canceled}" if result.children_canceled else ""
    return f"{task_count(result.matched)} matched: {', '.join(counts)}{descendants}"


def _as_json(result: CancelResult) -> dict[str, Any]:
    return {**asdict(result), "refused": list(result.refused), "created_to": result.created_to.isoformat()}


def run_all_now(
    queue: Queue = None,
    handler: Annotated[str | None, Option(help="Only tasks with this full name, without @VERSION.")] = None,
    fairness_key: FairnessKeyFilter = None,
    tag: TagFilter = None,
    error_code: Annotated[str | None, Option(help="Only tasks whose last error has this code.")] = None,
    delayed: Annotated[bool, Option("--delayed", help="Include tasks that wait for their first attempt.")] = False,
    reason: Annotated[str | None, Option(help="Reason to record in the audit log.")] = None,
    dry_run: Annotated[bool, Option("--dry-run", help="Count the matching tasks and change nothing.")] = False,
    yes: Yes = False,
) -> None:
    """Make all retrying tasks that match a filter due now."""
    if not (yes or dry_run or _can_ask()):
        raise BadParameter("pass --yes to run the tasks without confirmation, or --dry-run to count them")
    run = partial(
        invocation.client.run_tasks_now,
        queue=queue,
        handler=handler,
        fairness_key=fairness_key,
        tag=one_tag(tag),
        error_code=error_code,
        delayed=delayed,
        reason=reason,
    )
    with invocation.spinner("counting"):
        counted = run(dry_run=True)
    tasks = task_count(counted.matched)
    if not (counted.matched or delayed):
        invocation.warn("no task waits for a retry; --delayed includes tasks that wait for their first attempt")
    if dry_run:
        _show(f"{tasks} would be made due", counted)
        return
    if counted.matched and not (yes or confirm(f"Run {tasks} now?", err=True)):
        invocation.warn("nothing was changed")
        raise Exit(ExitCode.REFUSED)
    try:
        with invocation.spinner("making tasks due"):
            # `as_of` is the server's time of the count. Passing it leaves out the tasks that have changed since then.
            result = run(as_of=counted.as_of)
    except OrbitError, KeyboardInterrupt:
        invocation.warn("some tasks may already be due; run the command again for the rest")
        raise
    _show(f"{tasks} matched: {result.made_due} made due", result)


def _show(text: str, result: RunNowResult) -> None:
    invocation.show(
        text, data={"matched": result.matched, "made_due": result.made_due, "as_of": result.as_of.isoformat()}
    )
