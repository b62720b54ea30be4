"""`orbit dlq …`: failed tasks that were neither replayed nor dismissed."""

import secrets
from collections.abc import Sequence
from typing import Annotated, Any

from typer import BadParameter, Exit, Option, Typer
lazy from rich.progress import Progress

from orbit_sdk.cli.commands.submitting import BATCH_HEADERS, batch_exit_code, batch_row
from orbit_sdk.cli.commands.tasks import LIST_HEADERS, summary_row
from orbit_sdk.cli.invocation import invocation
from orbit_sdk.cli.options import Cursor, Limit, NewPriority, Queue, SkipChangedCalls, TagFilter, one_tag
from orbit_sdk.models.batches import BatchItemResult
from orbit_sdk.states import BatchStatus, TaskState

app = Typer(help="List and replay dead letters (failed tasks).", no_args_is_help=True)

REPLAY_BATCH_SIZE = 100  # tasks per request; the server replays each task in its own transaction


@app.command("list")
def list_(
    queue: Queue = None, handler: str | None = None, tag: TagFilter = None, limit: Limit = 50, cursor: Cursor = None
) -> None:
    """List one page of dead letters, newest first."""
    tasks = invocation.one_page.list_tasks(
        queue=queue, handler=handler, tag=one_tag(tag), dead=True, page_size=limit, cursor=cursor
    )
    rows = [(*summary_row(task), task.error and task.error.code) for task in tasks]
    invocation.show_page((*LIST_HEADERS, "error"), rows)


@app.command()
def replay(
    queue: Queue = None,
    all_: Annotated[bool, Option("--all", help="Replay every dead letter in the queue.")] = False,
    limit: Annotated[int | None, Option(min=1, max=500, help="Replay at most this many, oldest first.")] = None,
    handler: str | None = None,
    tag: TagFilter = None,
    state: Annotated[
        list[TaskState] | None, Option(case_sensitive=False, help="States to replay (default: FAILED).")
    ] = None,
    priority: NewPriority = None,
    skip_changed_calls: SkipChangedCalls = False,
    key: Annotated[
        str | None, Option(help="Idempotency key; the same key selects the same tasks. Needs --limit.")
    ] = None,
) -> None:
    """Resubmit a queue's dead letters, oldest first, but children before their parent. Each is replayed only once."""
    if queue is None:
        raise BadParameter("--queue is required")
    has_limit = limit is not None
    if all_ == has_limit:
        raise BadParameter("pass exactly one of --all and --limit")
    if all_ and key is not None:
        raise BadParameter("--key requires --limit and cannot be used with --all")
    options: dict[str, Any] = {"states": state or None, "handler": handler, "tag": one_tag(tag), "priority": priority}
    options["skip_changed_calls"] = skip_changed_calls
    if limit is None:
        items, data = _replay_all(queue, options)
    else:
        items = invocation.client.replay_tasks(_new_key() if key is None else key, queue, limit=limit, **options).items
        data = invocation.last_data
    rows = [(item.source_task_id, *batch_row(item)) for item in items]
    invocation.show_table(("dead letter", *BATCH_HEADERS), rows, data=data)
    if not invocation.json:
        invocation.line(f"{sum(item.status is BatchStatus.ACCEPTED for item in items)} of {len(items)} replayed")
    raise Exit(batch_exit_code(items))


def _new_key() -> str:
    return f"dlq:{secrets.token_hex(16)}"


def _replay_all(queue: str, options: dict[str, Any]) -> tuple[Sequence[BatchItemResult], Any]:
    """Stop if a batch makes no progress, as with a full queue."""
    items: list[BatchItemResult] = []
    json_items: list[Any] = []
    hidden = invocation.json or not invocation.console.is_terminal
    with Progress(console=invocation.console, transient=True, disable=hidden) as progress:
        bar = progress.add_task("replaying", total=None)
        while True:
            result = invocation.client.replay_tasks(_new_key(), queue, limit=REPLAY_BATCH_SIZE, **options)
            # A refused task is selected again in the next batch; only its last result counts.
            batch_task_ids = {item.source_task_id for item in result.items}
            items = [item for item in items if item.source_task_id not in batch_task_ids]
            items += result.items
            json_items = [item for item in json_items if item["source_task_id"] not in batch_task_ids]
            json_items += invocation.last_data["items"]
            accepted = len(result.with_status(BatchStatus.ACCEPTED))
            progress.update(bar, advance=accepted, description=f"replaying: {len(items)} seen")
            if len(result.items) < REPLAY_BATCH_SIZE or accepted == 0:
                break
    summary = {status.lower(): sum(item.status is status for item in items) for status in BatchStatus}
    return items, {"items": json_items, "summary": summary}
