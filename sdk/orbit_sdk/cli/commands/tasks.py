"""`orbit task …`: read and control one task."""

import time
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NoReturn

from typer import Argument, Exit, Option, Typer

from orbit_sdk.cli import task_history
from orbit_sdk.cli.commands.bulk import cancel_all, report_refused, run_all_now
from orbit_sdk.cli.commands.unknown import reconcile_all, unknown
from orbit_sdk.cli.documents import parse_json
from orbit_sdk.cli.invocation import ExitCode, cell_text, invocation
from orbit_sdk.cli.options import (
    Children,
    Cursor,
    FairnessKeyFilter,
    Key,
    Limit,
    NewPriority,
    Queue,
    Reason,
    Revision,
    SkipChangedCalls,
    TagFilter,
    checked_wait,
    normalized_id,
    one_tag,
)
from orbit_sdk.contract.celery_calls import shown_payload
from orbit_sdk.contract.limits import PAGE_LIMIT_MAX
from orbit_sdk.encoding.jsoncodec import encode_text
from orbit_sdk.errors import IdempotencyConflict
from orbit_sdk.models.tasks import Attempt, Task, TaskSummary, Waiting, describe_wait
from orbit_sdk.states import Decision, TaskState
from orbit_sdk.tasks.controls import already_signaled, signal_key

app = Typer(help="Inspect and manage tasks.", no_args_is_help=True)

TaskId = Annotated[str, Argument(metavar="ID", callback=normalized_id, help="Orbit's task ID, not Celery's.")]
LAST_LINES_SECONDS: Final = 1.0  # how long `logs --follow` waits for more lines after the task's end
NEVER: Final = datetime(9999, 12, 31, tzinfo=UTC)  # the `available_at` of a wait without a timeout
LIST_HEADERS = ("task", "queue", "handler", "priority", "state", "attempts", "created")


def wait_and_exit(task_id: str, timeout: float | None) -> NoReturn:
    with invocation.spinner(f"waiting for {task_id}"):
        task = invocation.client.wait_task(task_id, timeout=timeout)
    invocation.show(_task_text(task))
    if task.state is TaskState.SUCCEEDED:
        raise Exit(ExitCode.OK)
    raise Exit(ExitCode.REFUSED if task.ended else ExitCode.UNKNOWN)


def _task_text(task: Task, *, with_history: bool = False) -> str:
    """Format the task as lines of `name: value`, and leave out the values that are None.

    `task` must come from the client's last response, because some values are read from that response's JSON.
    `with_history` makes further requests, to explain why the task is UNKNOWN or canceled.
    """
    task_json = invocation.last_data["task"]  # the same task as JSON, in which numbers keep their full precision
    error = task_json.get("error") or {}
    cause = error.get("cause") or {}
    explain_unknown = with_history and task.state is TaskState.UNKNOWN
    step = task_history.open_step(task) if explain_unknown else None
    loss = task_history.lost_worker(task) if explain_unknown else None
    lines = {
        "task": task.task_id,
        "queue": invocation.queue_name(task.queue_id),
        "handler": f"{task.handler}@{task.handler_version}",
        "priority": task.priority,
        "state": task.state,
        "revision": task.revision,
        "attempts": f"{task.attempts} of {task.max_attempts}",
        "progress": _progress(task_json.get("progress")),
        "created": task.created_at,
        "available": task.available_at if task.available_at < NEVER else _end_of_wait(task.waiting),
        "deadline": task.deadline_at,
        "finished": task.finished_at,
        "resource key": task.resource_key,
        "unique key": task.unique_key,
        "fairness key": task.fairness_key,
        "sequence key": _sequence(task),
        "tags": ", ".join(task.tags) or None,
        "losses": task.losses or None,  # attempts whose worker was lost
        "yields": task.yields or None,
        "cancel requested": "yes" if task.cancel_requested else None,
        "cancel reason": task_history.cancel_reason(task) if with_history else None,
        "parent": task.parent_task_id,
        "plan": task.plan_id,
        "replayed from": task.replayed_from,
        "replayed as": task.replayed_as,
        "superseded by": task.superseded_by,
        "waiting": task.waiting and _wait_reason(task.waiting),
        "error": task.error and f"{task.error.code}: {task.error.message}",
        "error details": _details(error),
        "cause": f"{cause['code']}: {cause['message']}" if cause else loss,
        "cause details": _details(cause),
        "open step": step,
        "if it happened": step and task_history.continue_command(task, step),
        "payload": _payload_text(task, task_json.get("payload")),
        "result": encode_text(task_json.get("result")) if task.state is TaskState.SUCCEEDED else None,
    }
    return "\n".join(f"{name + ':':<18}{cell_text(value)}" for name, value in lines.items() if value is not None)


def _payload_text(task: Task, payload: Any) -> str:
    if not task.sensitive:
        # If a Celery call has hidden its arguments, this shows only the caller's descriptions of them.
        return shown_payload(encode_text(payload))
    return "(erased)" if task.erased_at else "(hidden)"


def _sequence(task: Task) -> str | None:
    continues = task.sequence_on_failure == "continue"
    return f"{task.sequence_key} (continues if this task fails)" if continues else task.sequence_key


def _progress(reported: dict[str, Any] | None) -> str | None:
    return None if reported is None else f"{reported['percent']}% {reported.get('message', '')}".rstrip()


def _details(error: dict[str, Any]) -> str | None:
    return None if error.get("details") is None else encode_text(error["details"])


def _end_of_wait(waiting: Waiting | None) -> str | None:
    """Describe what ends a wait that has no timeout: signals, or the end of child tasks."""
    detail = waiting.detail if waiting and isinstance(waiting.detail, dict) else {}
    conditions = describe_wait(detail.get("signals", ()), children="children_left" in detail)
    return f"after {conditions}" if conditions else None


def _wait_reason(waiting: Waiting) -> str:
    details = waiting.detail.items() if isinstance(waiting.detail, dict) else ()
    words = ", ".join(f"{name} {value if isinstance(value, str) else encode_text(value)}" for name, value in details)
    return f"{waiting.reason} ({words})" if words else waiting.reason


def summary_row(task: TaskSummary) -> tuple[object, ...]:
    return (
        task.task_id,
        invocation.queue_name(task.queue_id),
        f"{task.handler}@{task.handler_version}",
        task.priority,
        task.state,
        f"{task.attempts}/{task.max_attempts}",
        task.created_at,
    )


@app.command()
def show(task_id: TaskId) -> None:
    """Show a task's details, including why it is waiting."""
    task = invocation.client.get_task(task_id)
    invocation.show(_task_text(task, with_history=not invocation.json))


@app.command("list")
def list_(
    queue: Queue = None,
    state: Annotated[
        list[TaskState] | None, Option(case_sensitive=False, help="Filter by state. Can be repeated.")
    ] = None,
    handler: Annotated[str | None, Option(help="Filter by the task's name, without @VERSION.")] = None,
    priority: int | None = None,
    fairness_key: FairnessKeyFilter = None,
    tag: TagFilter = None,
    stopped: Annotated[bool, Option("--stopped", help="List only workflows that a cancel has left half done.")] = False,
    limit: Limit = 50,
    cursor: Cursor = None,
) -> None:
    """List one page of tasks, newest first."""
    tasks = invocation.one_page.list_tasks(
        queue=queue,
        states=state or (),
        handler=handler,
        priority=priority,
        fairness_key=fairness_key,
        tag=one_tag(tag),
        stopped=stopped or None,
        page_size=limit,
        cursor=cursor,
    )
    invocation.show_page(LIST_HEADERS, map(summary_row, tasks))


@app.command()
def wait(
    task_id: TaskId, timeout: Annotated[float | None, Option(min=0, callback=checked_wait, metavar="SECONDS")] = None
) -> None:
    """Wait for a task to finish. Exits with 0 if SUCCEEDED, 1 for other final states, 3 on timeout or UNKNOWN."""
    wait_and_exit(task_id, timeout)


@app.command()
def cancel(
    task_id: TaskId,
    reason: str | None = None,
    revision: Revision = None,
    children: Children = None,
) -> None:
    """Cancel a task and its descendants; a running one is asked to stop."""
    # `children` is None if neither flag is given. The descendants are then canceled as with --children, but without
    # --revision, the cancel is refused if the whole tree has already ended.
    if revision is not None:
        task = invocation.client.cancel_task(task_id, revision, reason=reason, children=children is not False)
    elif children is False:
        task = invocation.client.cancel_task(
            task_id, invocation.client.get_task(task_id).revision, reason=reason, children=False
        )
    else:
        task = invocation.client.cancel_task_tree(task_id, reason=reason, require_unfinished=children is None)
    if task.replayed_as is not None:
        invocation.show(f"{task.task_id} was replayed, so the cancel went to its latest replay")
    else:
        invocation.show(f"{task.task_id} {task.state}" + (" (cancellation requested)" if not task.ended else ""))
    report_refused(task.refused)


app.command("cancel-all")(cancel_all)


@app.command("run-now")
def run_now(task_id: TaskId, reason: str | None = None, revision: Revision = None) -> None:
    """Make a delayed or retrying task due now."""
    expected_revision = revision or invocation.client.get_task(task_id).revision
    task = invocation.client.run_task_now(task_id, expected_revision, reason=reason)
    invocation.show(f"{task.task_id} is due now")


app.command("run-all-now")(run_all_now)


@app.command()
def events(task_id: TaskId) -> None:
    """List a task's events."""
    task_events = list(invocation.client.task_events(task_id, page_size=PAGE_LIMIT_MAX))
    rows = []
    for event in task_events:
        data_text = encode_text(event.data) if event.data else ""
        rows.append((event.created_at, event.type, event.state, event.revision, data_text))
    # By default --json prints the last response, which is incomplete if there were several pages.
    all_pages = {"items": [event.raw for event in task_events]} if len(task_events) > PAGE_LIMIT_MAX else None
    invocation.show_table(("when", "event", "state", "revision", "data"), rows, data=all_pages)


@app.command()
def attempts(task_id: TaskId) -> None:
    """List the attempts of a task, with the error that each one reported."""
    task_attempts = list(invocation.client.task_attempts(task_id, page_size=PAGE_LIMIT_MAX))
    # As in `events`, the last response may be only one of several pages.
    all_pages = {"items": [attempt.raw for attempt in task_attempts]} if len(task_attempts) > PAGE_LIMIT_MAX else None
    timeouts = {} if invocation.json else task_history.timed_out(task_id, task_attempts)
    rows = [_attempt_row(attempt, timeouts.get(attempt.attempt)) for attempt in task_attempts]
    invocation.show_table(("attempt", "state", "worker", "started", "error"), rows, data=all_pages)


def _attempt_row(attempt: Attempt, timeout: str | None) -> tuple[object, ...]:
    late = attempt.late_report
    state = attempt.state if late is None else f"{attempt.state} (reported {late.outcome} too late)"
    # An attempt ends as WAITING when its task pauses. If it also has an error, the pause is for a retry.
    if attempt.state == "WAITING" and attempt.error is not None:
        state += " (retried)"
    if attempt.snoozed_until is not None:
        state += " (snoozed)"
    if attempt.still_running:
        state += " (still running)"
    error = attempt.error or (late.error if late else None)
    reason = timeout if error is None else f"{error.code}: {error.message}"
    return attempt.attempt, state, attempt.worker_name, attempt.started_at, reason


@app.command()
def tree(task_id: TaskId) -> None:
    """Show a task and its descendants."""

    def subtree(task: TaskSummary) -> dict[str, Any]:
        children = list(invocation.client.list_tasks(parent_task_id=task.task_id, page_size=PAGE_LIMIT_MAX))
        return {"task": task.raw, "children": [subtree(child) for child in reversed(children)]}

    def lines(tree_node: dict[str, Any], depth: int = 0) -> list[str]:
        task = tree_node["task"]
        line = f"{'  ' * depth}{task['task_id']} {task['handler']}@{task['handler_version']} {task['state']}"
        result = [line]
        for child in tree_node["children"]:
            result += lines(child, depth + 1)
        return result

    whole = subtree(invocation.client.get_task(task_id))
    invocation.show("\n".join(lines(whole)), data=whole)


@app.command()
def steps(task_id: TaskId) -> None:
    """List a task's recorded steps, in order."""
    task_steps = invocation.client.task_steps(task_id)
    rows = [(step.name, step.state, step.done_at or step.begun_at, encode_text(step.result)) for step in task_steps]
    invocation.show_table(("step", "state", "when", "result"), rows)


@app.command()
def logs(
    task_id: TaskId,
    follow: Annotated[bool, Option("--follow", "-f", help="Follow the log until the task ends.")] = False,
) -> None:
    """Show a task's log."""
    client = invocation.client
    shown_count = 0  # lines that were printed, or that the server had already dropped
    polled_after_end = False
    task = client.get_task(task_id)
    while True:
        attempt_logs = client.task_logs(task_id)
        if invocation.json:
            invocation.show_json()
            return
        # The server drops the oldest lines of a long log, so the new lines are counted from the end.
        lines = [line for log in attempt_logs for line in log.text.split("\n")[:-1]]
        written_count = len(lines) + sum(log.dropped_lines for log in attempt_logs)
        new_count = written_count - shown_count
        if new_count > 0:
            for line in lines[-new_count:]:
                invocation.line(line.removesuffix("\r"))
        # The last lines can arrive after the outcome. So the log is read again until a read finds nothing new.
        is_complete = polled_after_end and written_count <= shown_count
        if not follow or is_complete:
            return
        shown_count = max(shown_count, written_count)
        if task.ended:
            polled_after_end = True
            time.sleep(LAST_LINES_SECONDS)
        else:
            task = client.get_task(task_id, wait_ms=1000, revision=task.revision)


@app.command()
def reconcile(
    task_id: TaskId,
    decision: Annotated[Decision, Option(case_sensitive=False, help="The whole task's outcome, or how to resume it.")],
    reason: Reason,
    revision: Annotated[str, Option(help="The revision that you based the decision on.")],
    result: Annotated[str | None, Option(help="JSON result of the task (SUCCEEDED) or step (CONTINUE).")] = None,
    step: Annotated[str | None, Option(help="With CONTINUE: the open step to record as done.")] = None,
) -> None:
    """Resolve a task whose outcome is UNKNOWN.

    SUCCEEDED and FAILED end the whole task: its remaining steps do not run. RETRY runs it again.

    If the task has an open step that took effect, use CONTINUE with --step to run the rest of the task.
    """
    value = None if result is None else parse_json(result, "--result")
    task = invocation.client.reconcile_task(task_id, revision, decision, reason, result=value, step=step)
    invocation.show(f"{task.task_id} {task.state}")
    if decision is Decision.CONTINUE and result is None:
        invocation.warn(f"without --result, the step {step!r} returns None to the task.")
    if decision is Decision.FAILED and (left_open := task_history.open_step(task)):
        invocation.warn(f"a replay will run the step {left_open!r} again. If it took effect, do not replay this task.")
    if decision is Decision.SUCCEEDED and (left_open := task_history.open_step(task)):
        invocation.warn(
            f"SUCCEEDED ended the whole task, so its code after the open step {left_open!r} will not run. "
            "This cannot be undone. The decision that resumes a task after its open step is CONTINUE."
        )


app.command("reconcile-all")(reconcile_all)
app.command()(unknown)


@app.command()
def signal(
    task_id: TaskId,
    name: Annotated[str, Argument(help="The signal name.")],
    key: Annotated[str | None, Option(help="Idempotency key (default: derived from the ID and the name).")] = None,
    payload: Annotated[str | None, Option(help="The signal payload, as JSON.")] = None,
) -> None:
    """Send a signal to a task."""
    value = None if payload is None else parse_json(payload, "--payload")
    try:
        task = invocation.client.signal_task(signal_key(task_id, name) if key is None else key, task_id, name, value)
    except IdempotencyConflict:
        if key is None:  # The derived key conflicts only if this signal was sent before with another payload.
            raise already_signaled(name) from None
        raise
    invocation.show(f"sent signal {name} to {task.task_id}")


@app.command()
def replay(
    task_id: TaskId,
    key: Key,
    priority: NewPriority = None,
    no_steps: Annotated[bool, Option("--no-steps", help="Do not keep completed steps: run them again.")] = False,
    skip_changed_calls: SkipChangedCalls = False,
) -> None:
    """Resubmit a failed, expired or canceled task as a new task."""
    accepted = invocation.client.replay_task(
        key, task_id, priority=priority, steps=not no_steps, skip_changed_calls=skip_changed_calls
    )
    invocation.show(f"{task_id} replayed as {accepted.task_id}")


@app.command()
def dismiss(task_id: TaskId, reason: Reason, revision: Revision = None) -> None:
    """Dismiss a dead letter or a stopped workflow."""
    expected_revision = revision or invocation.client.get_task(task_id).revision
    task = invocation.client.dismiss_task(task_id, expected_revision, reason)
    invocation.show(f"{task.task_id} dismissed")


@app.command("dismiss-stopped")
def dismiss_stopped(
    reason: Reason,
    queue: Queue = None,
    handler: Annotated[str | None, Option(help="Filter by the task's name, without @VERSION.")] = None,
    tag: TagFilter = None,
) -> None:
    """Dismiss all stopped workflows that match, as after a bulk cancel. `task list --stopped` shows them."""
    tasks = list(invocation.client.list_tasks(queue=queue, handler=handler, tag=one_tag(tag), stopped=True))
    for task in tasks:
        invocation.client.dismiss_task(task.task_id, task.revision, reason)
    invocation.show(f"{len(tasks)} dismissed", data={"dismissed": [task.task_id for task in tasks]})
