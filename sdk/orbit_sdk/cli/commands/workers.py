"""`orbit workers …`: the workers that are connected. `orbit worker`, which runs one, is in `worker.py`."""

from typing import Annotated

from typer import Argument, Option, Typer

from orbit_sdk.cli.invocation import cell_text, invocation
from orbit_sdk.cli.options import Cursor, Limit, Queue, normalized_id
from orbit_sdk.models.queues import ConnectedWorker

HANDLERS_SHOWN = 3
_HEADERS = ("session", "name", "state", "running", "version", "queues", "handlers", "sdk")

app = Typer(help="List and drain the connected workers.", no_args_is_help=True)


@app.command("list")
def list_workers(
    queue: Queue = None,
    app_version: Annotated[str | None, Option(help="Only workers that report this application version.")] = None,
    limit: Limit = 50,
    cursor: Cursor = None,
) -> None:
    """List one page of connected workers. With --json, it shows all their handlers."""
    workers = invocation.one_page.list_workers(queue=queue, app_version=app_version, page_size=limit, cursor=cursor)
    invocation.show_page(_HEADERS, map(_row, workers))


@app.command()
def drain(
    session_id: Annotated[str, Argument(help="The session from `workers list`.", callback=normalized_id)],
    reason: Annotated[str | None, Option(help="Reason for the audit log.")] = None,
) -> None:
    """Make a worker finish its tasks and reconnect. It gets no new tasks until then."""
    worker = invocation.client.drain_worker(session_id, reason=reason)
    invocation.show(f"{cell_text(worker.worker_name)} is draining, with {worker.running} running")


def _row(worker: ConnectedWorker) -> tuple[object, ...]:
    handlers = [f"{one.handler}@{one.handler_version}" for one in worker.handlers[:HANDLERS_SHOWN]]
    if len(worker.handlers) > HANDLERS_SHOWN:
        handlers.append(f"{len(worker.handlers) - HANDLERS_SHOWN} more")
    return (
        worker.session_id,
        worker.worker_name,
        "draining" if worker.draining else "active" if worker.capacity else "paused",
        f"{worker.running} / {worker.capacity}",
        worker.app_version or None,
        ", ".join(worker.queues),
        ", ".join(handlers),
        worker.sdk or None,
    )
