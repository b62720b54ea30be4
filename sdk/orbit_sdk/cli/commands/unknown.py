"""`orbit task unknown` and `orbit task reconcile-all`: list UNKNOWN tasks by incident, and resolve many of them.

An *incident* groups the tasks that have the same cause, such as the loss of one worker. A task is *automatic* while
Orbit is still trying to resolve it, and `needs_operator` otherwise.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Annotated

from typer import Argument, BadParameter, Exit, Option, confirm

from orbit_sdk.cli.commands.bulk import task_count
from orbit_sdk.cli.invocation import ExitCode, invocation
from orbit_sdk.cli.options import HandlerFilter, Queue, Reason, TagFilter, Yes, normalized_id, one_tag
from orbit_sdk.client.bulk import DECISIONS
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.errors import InvalidArgument, InvalidRequest, OrbitError, PermissionDenied
from orbit_sdk.models.unknown import ReconcileResult, SkippedTask, UnknownTask
from orbit_sdk.states import Decision

Incident = Annotated[str | None, Option(metavar="ID", help="Only the tasks of this incident.")]

_HEADERS = ("incident", "handler", "tasks", "cause", "worker", "since", "open steps", "automatic")
_REJECTED_AT_ONCE = (InvalidArgument, InvalidRequest, PermissionDenied)  # raised before any task is resolved


def unknown(
    incident: Incident = None, handler: HandlerFilter = None, queue: Queue = None, tag: TagFilter = None
) -> None:
    """List the UNKNOWN tasks, grouped by incident and handler. With --json, list each task."""
    _show_groups(_matching(incident, handler, queue, one_tag(tag)))


def reconcile_all(
    decision: Annotated[
        Decision, Option(case_sensitive=False, metavar="OUTCOME", help="SUCCEEDED, FAILED or RETRY, for every task.")
    ],
    reason: Reason,
    task_ids: Annotated[list[str] | None, Argument(metavar="[ID]...", help="Only these tasks.")] = None,
    incident: Incident = None,
    handler: HandlerFilter = None,
    queue: Queue = None,
    tag: TagFilter = None,
    all_: Annotated[bool, Option("--all", help="Allow resolving without IDs or a filter.")] = False,
    automatic: Annotated[
        bool, Option("--include-automatic", help="Include tasks that Orbit is still resolving automatically.")
    ] = False,
    dry_run: Annotated[bool, Option("--dry-run", help="Show the selection and resolve nothing.")] = False,
    yes: Yes = False,
) -> None:
    """Resolve many UNKNOWN tasks with one decision. Tasks that change meanwhile are skipped."""
    if decision not in DECISIONS:
        raise BadParameter(
            f"CONTINUE needs each step's result; use `{invocation.program} task reconcile`", param_hint="--decision"
        )
    filters = incident, handler, queue, one_tag(tag)
    has_filter = any(value is not None for value in filters)
    if not (all_ or task_ids or has_filter):
        raise BadParameter("pass task IDs, a filter such as --incident, or --all to resolve every UNKNOWN task")
    if not (yes or dry_run or sys.stdin.isatty()):
        raise BadParameter("pass --yes to resolve without confirmation, or --dry-run to see the selection")
    tasks, left_out = _select(_matching(*filters), task_ids or (), include_automatic=automatic)
    if has_filter and not tasks and not left_out:
        _report_no_match(dry_run=dry_run)
        raise Exit(ExitCode.REFUSED)
    _warn_of_open_steps(tasks, decision)
    needs_confirmation = bool(tasks) and not yes
    if dry_run or needs_confirmation:
        for task in left_out:
            invocation.warn(f"{task.task_id} would be skipped: {task.message}")
    if dry_run:
        _show_groups(tasks)
        return
    if needs_confirmation:
        _confirm(tasks, decision)
    result = _reconcile(tasks, decision, reason)
    skipped = [*left_out, *result.skipped]
    _show_result(result.resolved, skipped)
    raise Exit(ExitCode.REFUSED if skipped else ExitCode.OK)


def _matching(incident: str | None, handler: str | None, queue: str | None, tag: str | None) -> list[UnknownTask]:
    incident_id = None if incident is None else normalized_id(incident)
    client = invocation.client
    return list(
        client.list_unknown_tasks(
            incident_id=incident_id, handler=handler, queue=queue, tag=tag, page_size=PAGE_LIMIT_MAX
        )
    )


def _report_no_match(*, dry_run: bool) -> None:
    counts = Counter(task.handler for task in _matching(incident=None, handler=None, queue=None, tag=None))
    handlers = ", ".join(f"{handler} ({count})" for handler, count in sorted(counts.items()))
    others = f"Handlers with UNKNOWN tasks: {handlers}. `{invocation.program} task unknown` lists their incidents."
    invocation.warn(f"nothing matched the filters. {others if counts else 'There are no UNKNOWN tasks.'}")
    # A program that reads the JSON still gets a document of the usual shape.
    if invocation.json and dry_run:
        _show_groups(())
    elif invocation.json:
        _show_result((), ())


def _warn_of_open_steps(tasks: Sequence[UnknownTask], decision: Decision) -> None:
    open_steps = sum(task.has_open_step for task in tasks)
    if open_steps:
        effects = {Decision.SUCCEEDED: "they are skipped", Decision.RETRY: "that step runs again"}
        invocation.warn(
            f"tasks with an open step: {open_steps}; {effects.get(decision, 'a replay runs that step again')}"
        )


def _select(
    matching: Iterable[UnknownTask], task_ids: Sequence[str], *, include_automatic: bool
) -> tuple[list[UnknownTask], list[SkippedTask]]:
    by_id = {task.task_id: task for task in matching}
    selected, left_out = [], []
    candidate_ids = task_ids or list(by_id)
    for task_id in dict.fromkeys(map(normalized_id, candidate_ids)):
        if (task := by_id.get(task_id)) is None:
            left_out.append(SkippedTask(task_id, "NOT_FOUND", "no matching UNKNOWN task has this ID"))
        elif task.needs_operator or include_automatic:
            selected.append(task)
        else:
            message = "Orbit is still resolving the task; pass --include-automatic to decide it yourself"
            left_out.append(SkippedTask(task_id, "FAILED_PRECONDITION", message))
    return selected, left_out


def _confirm(tasks: Sequence[UnknownTask], decision: Decision) -> None:
    if not invocation.json:
        _show_groups(tasks)
    # The server skips a task with an open step if the decision is SUCCEEDED.
    resolvable_count = sum(decision != Decision.SUCCEEDED or not task.has_open_step for task in tasks)
    if decision != Decision.SUCCEEDED:
        retry_caveat = ", or possibly if its cancellation was requested" if decision == Decision.RETRY else ""
        invocation.warn(f"a task is skipped if its worker has since reported success{retry_caveat}")
    if not confirm(f"Resolve {task_count(resolvable_count)} as {decision}?", err=True):
        invocation.warn("nothing was resolved")
        raise Exit(ExitCode.REFUSED)


def _reconcile(tasks: Iterable[UnknownTask], decision: Decision, reason: str) -> ReconcileResult:
    try:
        with invocation.spinner("resolving"):
            return invocation.client.reconcile_tasks({task.task_id: task.revision for task in tasks}, decision, reason)
    except (OrbitError, KeyboardInterrupt) as error:
        if not isinstance(error, _REJECTED_AT_ONCE):
            invocation.warn(f"some tasks may already be resolved; `{invocation.program} task unknown` lists the rest")
        raise


def _show_result(resolved: Sequence[str], skipped: Sequence[SkippedTask]) -> None:
    lines = [f"{task.task_id} skipped: {task.message}" for task in skipped]
    lines.append(f"{len(resolved)} resolved, {len(skipped)} skipped")
    items = [{"task_id": task.task_id, "code": task.code, "message": task.message} for task in skipped]
    invocation.show("\n".join(lines), data={"resolved": list(resolved), "skipped": items})


def _show_groups(tasks: Sequence[UnknownTask]) -> None:
    groups: dict[tuple[str, str], list[UnknownTask]] = defaultdict(list)
    for task in tasks:
        groups[task.incident_id, task.handler].append(task)
    rows = [
        (
            *key,
            len(group),
            group[0].cause,
            ", ".join(sorted({task.worker_name for task in group if task.worker_name})) or None,
            min(task.since for task in group),
            sum(task.has_open_step for task in group),
            sum(not task.needs_operator for task in group),
        )
        for key, group in sorted(groups.items())
    ]
    invocation.show_table(_HEADERS, rows, data={"items": [task.raw for task in tasks]})
