"""`orbit worker`: run a worker from the command line.

With `--reload` or an option such as `--processes`, the command starts copies of itself with the same arguments. So
`worker` first finds out whether its process is the reloader, a supervisor, a supervisor's child or a lone worker. A
*burst* is a run with `--burst`, which ends once nothing is due.
"""

import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated

from typer import Argument, BadParameter, Exit, Option

from orbit_sdk.cli.invocation import ExitCode, invocation
from orbit_sdk.cli.loading import load_worker_target
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.encoding.safe_text import escape_text
lazy from orbit_sdk.app import App
lazy from orbit_sdk.app.follow_ups import AppFollowUps
lazy from orbit_sdk.worker.reporting import events
lazy from orbit_sdk.worker.reporting.child_logging import repeat_in_children
lazy from orbit_sdk.worker.reporting.events import EventLog
lazy from orbit_sdk.worker.reporting.json_output import use_json_output
lazy from orbit_sdk.worker.running.background import in_background
lazy from orbit_sdk.worker.stopping.exit_reports import process_exit
lazy from orbit_sdk.worker.supervision.burst import Burst, share_name, take_shared_name
lazy from orbit_sdk.worker.supervision.health import Health, serving_health
lazy from orbit_sdk.worker.supervision.process import SupervisedProcess, run_unsupervised
lazy from orbit_sdk.worker.supervision.reloading import run_reloading, stop_with_reloader
lazy from orbit_sdk.worker.supervision.restarts import Restarts
lazy from orbit_sdk.worker.supervision.supervisor import ProcessOptions, Supervisor
lazy from orbit_sdk.worker.worker import BACKGROUND_JOIN_SECONDS, Worker

RELOADED = "_ORBIT_WORKER_RELOADED"  # set for the child of --reload


@contextmanager
def _exiting_after_reports() -> Iterator[None]:
    """Delay the process's exit until the worker's pending reports have been sent.

    A direct use of `process_exit` as a decorator would load the worker for every command.
    """
    with process_exit.as_command():
        yield


@_exiting_after_reports()
def worker(
    target: Annotated[str, Argument(metavar="MODULE:APP", help="Import path of your App or Worker.")],
    queue: Annotated[list[str] | None, Option(help="Consume only these queues (App only).")] = None,
    concurrency: Annotated[int | None, Option(min=1, max=1000, help="Tasks to run at once (App only).")] = None,
    prefetch: Annotated[int | None, Option(min=1, max=1000, help="Attempts to hold at once (App only).")] = None,
    normal_reserved_slots: Annotated[
        int | None, Option(min=0, help="Slots reserved for priority 0 or lower (App only).")
    ] = None,
    name: Annotated[str | None, Option(help="Worker name shown to operators (App only).")] = None,
    processes: Annotated[int | None, Option(metavar="N", help="Number of worker processes.")] = None,
    max_tasks: Annotated[int | None, Option(metavar="N", help="Replace a process after this many tasks.")] = None,
    max_memory: Annotated[
        int | None, Option(metavar="MIB", help="Replace a process that uses this much memory.")
    ] = None,
    health_addr: Annotated[
        str | None, Option(metavar="[HOST:]PORT", help="Answer /livez and /readyz on this address.")
    ] = None,
    reload: Annotated[bool, Option("--reload", help="Restart when a Python file in this directory changes.")] = False,
    burst: Annotated[bool, Option("--burst", help="Run what is due, then exit.")] = False,
) -> None:
    """Run a worker until SIGTERM or Ctrl-C, then drain. Exits with 1 if any attempts were left unfinished."""
    if burst and reload:
        raise BadParameter("--burst cannot be combined with --reload")
    options = ProcessOptions(processes, max_tasks, max_memory)
    command = _command_for_copies()
    if reload and RELOADED not in os.environ:
        raise Exit(run_reloading(command, Path.cwd(), {RELOADED: "1"}))
    # In a child of --reload, this starts a thread that drains the worker if the parent dies.
    stop_with_reloader()
    restarts = Restarts(command)
    supervised = SupervisedProcess.attach(options)
    if supervised is not None:
        supervised.watch_supervisor()

    if invocation.json:
        use_json_output()
    app_or_worker = load_worker_target(target)
    set_up_logging(as_json=invocation.json)
    app = app_or_worker if isinstance(app_or_worker, App) else None
    if isinstance(app_or_worker, App):
        task_worker = app_or_worker.worker(
            queues=list(dict.fromkeys(queue)) if queue else None,
            concurrency=concurrency,
            prefetch=prefetch,
            normal_reserved_slots=normal_reserved_slots,
            name=name,
        )
    elif queue or concurrency or prefetch or normal_reserved_slots or name:
        raise BadParameter(f"{target} is a Worker: set its options where it is created")
    else:
        task_worker = app_or_worker

    unfinished = 0
    if supervised is not None:
        unfinished = _run_as_child(supervised, task_worker, burst=burst)
    else:
        with (
            restarts.when_stuck(),
            serving_health(None if restarts.is_stand_in else health_addr) as health,
            health.watching(worker=True, relay=False),
            _burst_of(task_worker, app, health) if burst else nullcontext() as burst_run,
        ):
            if options.need_supervisor:
                _run_as_supervisor(task_worker, command, options.processes or 1, health, burst_run)
            else:
                unfinished = _run_alone(task_worker, health, burst_run, restarts)
    if unfinished:
        raise Exit(ExitCode.REFUSED)


def _command_for_copies() -> list[str]:
    if invocation.project is not None:
        return list(invocation.project.command_line())
    return [sys.executable, "-m", "orbit_sdk.cli", *sys.argv[1:]]


def _run_alone(task_worker: Worker, health: Health, burst_run: Burst | None, restarts: Restarts) -> int:
    task_worker.on_beat = health.record_beat
    if burst_run is None:
        restarts.attach(task_worker)
    else:
        task_worker.background.append(partial(burst_run.run, drain=task_worker.drain))

    def has_burst_ended() -> bool:
        return burst_run is not None and burst_run.is_done

    return run_unsupervised(task_worker, json=invocation.json, is_done=has_burst_ended)


def _run_as_supervisor(
    task_worker: Worker, command: list[str], processes: int, health: Health, burst_run: Burst | None
) -> None:
    """Only the worker's background jobs run in this process."""
    log = EventLog(quiet=False, as_json=invocation.json)
    supervisor = Supervisor(command, processes, log, task_worker, health.record_beat)
    if burst_run is not None:
        # The burst must not end while a child runs a task, and Orbit recognizes those tasks by the worker's name.
        share_name(task_worker)
        task_worker.background.append(partial(burst_run.run, drain=supervisor.drain))
    with in_background(*task_worker.background, join_seconds=BACKGROUND_JOIN_SECONDS, on_failure=supervisor.drain):
        supervisor.run()


def _run_as_child(supervised: SupervisedProcess, task_worker: Worker, *, burst: bool) -> int:
    if burst:
        take_shared_name(task_worker)
    return supervised.run(task_worker, json=invocation.json)


@contextmanager
def _burst_of(task_worker: Worker, app: App | None, health: Health) -> Iterator[Burst]:
    with OrbitClient.from_credentials(task_worker.credentials) as client:
        chores: list[Callable[[], object]] = []
        if app is not None:
            # The background job that submits follow-up tasks may lag behind.
            chores.append(AppFollowUps(app, app.client).catch_up)
        yield Burst(client, task_worker, health, chores=chores)


def set_up_logging(*, as_json: bool) -> None:
    _set_up_process(as_json=as_json)
    repeat_in_children(_set_up_process, as_json=as_json)


def _set_up_process(*, as_json: bool) -> None:
    root = logging.getLogger()
    if not root.handlers:
        handler = logging.StreamHandler()
        if not as_json:
            handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
        if events.configured_level() == logging.NOTSET:
            handler.addFilter(_is_notable)
        # WARNING is the root logger's default, so only another level counts as the program's choice.
        logging.basicConfig(level=logging.INFO if root.level == logging.WARNING else root.level, handlers=[handler])
        logging.getLogger("httpx2").setLevel(logging.WARNING)  # It logs each request.
    if as_json:
        use_json_output()


def _is_notable(record: logging.LogRecord) -> bool:
    """Drop the worker's event records below WARNING, such as the one for each connection.

    This is a filter, because a level on the worker's logger would also hide the status lines that the worker prints.
    """
    return record.name != events.logger.name or record.levelno >= logging.WARNING


class _EscapingFormatter(logging.Formatter):
    """Escapes log messages and tracebacks, which often quote a task's payload."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_text(super().format(record))
