"""`orbit worker`: run a worker from the command line.

The command can start copies of itself, so one function serves four kinds of process: the parent of `--reload`, a
supervisor (for options such as `--processes`), a child of that supervisor, and a worker that runs alone.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Annotated

from typer import Argument, BadParameter, Exit, Option

from orbit_sdk.app import App
from orbit_sdk.app.settled import SettledAppTasks
from orbit_sdk.cli.loading import load_worker_target
from orbit_sdk.cli.session import ExitCode, session
from orbit_sdk.cli.worker_logging import set_up_logging
from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.tasks.settled import read_to_end
from orbit_sdk.worker.reporting.events import EventLog
from orbit_sdk.worker.reporting.json_output import use_json_output
from orbit_sdk.worker.running.background import in_background
from orbit_sdk.worker.stopping.exit_reports import process_exit
from orbit_sdk.worker.supervision.burst import Burst, share_name, take_shared_name
from orbit_sdk.worker.supervision.health import Health, serving_health
from orbit_sdk.worker.supervision.process import SupervisedProcess, restarting_when_stuck, run_unsupervised
from orbit_sdk.worker.supervision.reloading import run_reloading, stop_with_reloader
from orbit_sdk.worker.supervision.supervisor import ProcessOptions, Supervisor
from orbit_sdk.worker.worker import BACKGROUND_JOIN_SECONDS, Worker

RELOADED = "_ORBIT_WORKER_RELOADED"  # set for the child of --reload


# The decorator delays the process's exit until the worker's pending reports have been sent.
@process_exit.as_command()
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
    # The command line that starts another copy of this process.
    command = [sys.executable, "-m", "orbit_sdk.cli", *sys.argv[1:]]
    if session.project is not None:
        command = list(session.project.command_line())
    if reload and RELOADED not in os.environ:
        raise Exit(run_reloading(command, Path.cwd(), {RELOADED: "1"}))
    # In a child of --reload, this starts a thread that drains the worker if the parent dies.
    stop_with_reloader()
    supervised = SupervisedProcess.attach(options)  # None unless a supervisor has started this process
    if supervised is not None:
        supervised.watch_supervisor()  # Its thread stops this process when the supervisor says so.
    if session.json:
        use_json_output()
    found = load_worker_target(target)
    set_up_logging(as_json=session.json)
    app = found if isinstance(found, App) else None
    # After this block, `found` is always a Worker.
    if isinstance(found, App):
        found = found.worker(
            queues=list(dict.fromkeys(queue)) if queue else None,
            concurrency=concurrency,
            prefetch=prefetch,
            normal_reserved_slots=normal_reserved_slots,
            name=name,
        )
    elif queue or concurrency or prefetch or normal_reserved_slots or name:
        raise BadParameter(f"{target} is a Worker: set its options where it is created")
    unfinished = 0  # the number of attempts that the drain has left unfinished
    if supervised is not None:  # This process is a supervisor's child.
        if burst:
            take_shared_name(found)
        unfinished = supervised.run(found, json=session.json)
    else:
        with (
            restarting_when_stuck(command),  # It replaces this process if the worker's threads are stuck.
            serving_health(health_addr) as health,
            health.watching(worker=True, relay=False),  # Readiness depends on the worker alone.
            _burst_of(found, app, health) if burst else nullcontext() as burst_run,
        ):
            if options.need_supervisor:
                log = EventLog(quiet=False, as_json=session.json)
                supervisor = Supervisor(command, options.processes or 1, log, found, health.record_beat)
                if burst_run is not None:
                    # The children take this name with `take_shared_name`, so that Orbit can tell which running tasks
                    # belong to this command.
                    share_name(found)
                    found.background.append(partial(burst_run.run, drain=supervisor.drain))
                # The worker's background jobs run here in the supervisor, and its tasks run in the children.
                with in_background(
                    *found.background, join_seconds=BACKGROUND_JOIN_SECONDS, on_failure=supervisor.drain
                ):
                    supervisor.run()
            else:
                found.on_beat = health.record_beat
                if burst_run is not None:
                    found.background.append(partial(burst_run.run, drain=found.drain))
                unfinished = run_unsupervised(
                    found, json=session.json, is_done=lambda: bool(burst_run and burst_run.is_done)
                )
    if unfinished:
        raise Exit(ExitCode.REFUSED)


@contextmanager
def _burst_of(worker: Worker, app: App | None, health: Health) -> Iterator[Burst]:
    """Yield the object that ends a `--burst` run when no work is left."""
    with OrbitClient.from_credentials(worker.credentials) as client:
        # Before the run ends, submit the `on_settled` tasks that the worker's background job has not got to yet.
        chores = [] if app is None else [partial(read_to_end, partial(SettledAppTasks(app).run_once, app.client))]
        yield Burst(client, worker, health, chores=chores)
