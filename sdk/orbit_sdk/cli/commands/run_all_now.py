"""`orbit task run-all-now`: make every retrying task that matches a filter due."""

import sys
from functools import partial
from typing import Annotated

from typer import BadParameter, Exit, Option, confirm

from orbit_sdk.cli.options import FairnessKeyFilter, Queue, TagFilter, one_tag
from orbit_sdk.cli.session import ExitCode, session
from orbit_sdk.errors import OrbitError
from orbit_sdk.models.run_now import RunNowResult


def run_all_now(
    queue: Queue = None,
    handler: Annotated[str | None, Option(help="Only tasks with this full name, without @VERSION.")] = None,
    fairness_key: FairnessKeyFilter = None,
    tag: TagFilter = None,
    error_code: Annotated[str | None, Option(help="Only tasks whose last error has this code.")] = None,
    delayed: Annotated[bool, Option("--delayed", help="Include tasks that wait for their first attempt.")] = False,
    reason: Annotated[str | None, Option(help="Reason to record in the audit log.")] = None,
    dry_run: Annotated[bool, Option("--dry-run", help="Count the matching tasks and change nothing.")] = False,
    yes: Annotated[bool, Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Make all retrying tasks that match a filter due now."""
    if not (yes or dry_run or sys.stdin.isatty()):
        raise BadParameter("pass --yes to run the tasks without confirmation, or --dry-run to count them")
    run = partial(
        session.client.run_tasks_now,
        queue=queue,
        handler=handler,
        fairness_key=fairness_key,
        tag=one_tag(tag),
        error_code=error_code,
        delayed=delayed,
        reason=reason,
    )
    with session.spinner("counting"):
        counted = run(dry_run=True)
    tasks = "1 task" if counted.matched == 1 else f"{counted.matched} tasks"
    if not (counted.matched or delayed):
        session.warn("no task waits for a retry; --delayed includes tasks that wait for their first attempt")
    if dry_run:
        _show(f"{tasks} would be made due", counted)
        return
    if counted.matched and not (yes or confirm(f"Run {tasks} now?", err=True)):
        session.warn("nothing was changed")
        raise Exit(ExitCode.REFUSED)
    try:
        with session.spinner("making tasks due"):
            # `as_of` is the server's time of the count. Passing it leaves out the tasks that have changed since then.
            result = run(as_of=counted.as_of)
    except OrbitError, KeyboardInterrupt:
        session.warn("some tasks may already be due; run the command again for the rest")
        raise
    _show(f"{tasks} matched: {result.made_due} made due", result)


def _show(text: str, result: RunNowResult) -> None:
    session.show(text, data={"matched": result.matched, "made_due": result.made_due, "as_of": result.as_of.isoformat()})
