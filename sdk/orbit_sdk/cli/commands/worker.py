"""`orbit worker`: run a worker from the command line, with a restart on every change for development."""

import logging
import os
import sys
from pathlib import Path
from typing import Annotated

from typer import Argument, BadParameter, Exit, Option

from orbit_sdk.app import App
from orbit_sdk.cli.loading import load_worker_target
from orbit_sdk.cli.session import ExitCode, session
from orbit_sdk.encoding.terminal_text import escape_text
from orbit_sdk.reloading import run_reloading

RELOADED = "_ORBIT_WORKER_RELOADED"  # set for the child of --reload


class _EscapingFormatter(logging.Formatter):
    """Escapes log messages and tracebacks, which often quote a task's payload."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_text(super().format(record))


def worker(
    target: Annotated[str, Argument(metavar="MODULE:APP", help="Import path of your App or Worker.")],
    queue: Annotated[list[str] | None, Option(help="Consume only these queues (App only).")] = None,
    concurrency: Annotated[int | None, Option(min=1, max=1000, help="Tasks to run at once (App only).")] = None,
    prefetch: Annotated[int | None, Option(min=1, max=1000, help="Attempts to hold at once (App only).")] = None,
    normal_reserved_slots: Annotated[
        int | None, Option(min=0, help="Slots reserved for priority 0 or lower (App only).")
    ] = None,
    name: Annotated[str | None, Option(help="Worker name shown to operators (App only).")] = None,
    reload: Annotated[bool, Option("--reload", help="Restart when a Python file in this directory changes.")] = False,
) -> None:
    """Run a worker until SIGTERM or Ctrl-C, then drain. Exits with 1 if any attempts were left unfinished."""
    if reload and RELOADED not in os.environ:
        command = [sys.executable, "-m", "orbit_sdk.cli", *sys.argv[1:]]
        raise Exit(run_reloading(command, Path.cwd(), {RELOADED: "1"}))
    found = load_worker_target(target)
    if not logging.getLogger().handlers:  # unless the loaded program has set up logging itself
        handler = logging.StreamHandler()
        handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        logging.basicConfig(level=logging.INFO, handlers=[handler])
        for noisy in ("httpx2", "orbit_sdk.worker"):  # they log each request and each connection
            logging.getLogger(noisy).setLevel(logging.WARNING)
    if isinstance(found, App):
        left = found.run_worker(
            queues=queue,
            concurrency=concurrency,
            prefetch=prefetch,
            normal_reserved_slots=normal_reserved_slots,
            name=name,
            json=session.json,
        )
    elif queue or concurrency or prefetch or normal_reserved_slots or name:
        raise BadParameter(f"{target} is a Worker: set its options where it is created")
    else:
        left = found.run(json=session.json)
    raise Exit(ExitCode.REFUSED if left else ExitCode.OK)
