"""`orbit sequence …`: halted sequences, and the tasks of one sequence.

A sequence is *halted* when its head has failed and the tasks behind it wait for an operator.
"""

from typing import Annotated

from typer import Argument, Typer

from orbit_sdk.cli.commands.tasks import LIST_HEADERS, summary_row
from orbit_sdk.cli.invocation import invocation
from orbit_sdk.cli.options import Cursor, Limit

app = Typer(help="Inspect sequences (tasks that run in order).", no_args_is_help=True)


@app.command()
def halted(limit: Limit = 50, cursor: Cursor = None) -> None:
    """List one page of halted sequences, oldest halt first.

    To let one continue, pass its head to `task replay` or `task dismiss`.
    """
    rows = []
    for halt in invocation.one_page.list_halted_sequences(page_size=limit, cursor=cursor):
        head, error = halt.head, halt.head.error
        rows.append((halt.sequence_key, halt.waiting, halt.halted_at, head.task_id, head.handler, error and error.code))
    invocation.show_page(("sequence", "waiting", "halted", "head", "handler", "error"), rows)


@app.command()
def show(key: Annotated[str, Argument(help="The sequence key.")], limit: Limit = 50, cursor: Cursor = None) -> None:
    """List one page of a sequence: its head, then the waiting tasks in order."""
    tasks = invocation.one_page.list_tasks(in_sequence=key, page_size=limit, cursor=cursor)
    invocation.show_page(LIST_HEADERS, map(summary_row, tasks))
