"""A server process whose background work dies or hangs says why and exits."""

import threading

import pytest

from tasks_app.runtime.threads import BoundedPool, PoolSaturated
from tests.support.fixtures import migrated_database
from tests.support.python import run_python
from tests.support.server import ROOT, orbit_environ

PROGRAM = """
import os, sys, threading, django
os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
django.setup()
from django.core.management import call_command
from orbit_project.serving import node
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.runtime import watchdog

def hang(load):
    watchdog.CHECKS_MAX = 3
    threading.Event().wait()

ticks = []
def fail_then_exit():
    ticks.append(None)
    if len(ticks) == 1:
        raise ValueError("the first tick failed")
    os._exit(7)

watchdog.CHECK_SECONDS = 0.1
{fault}
call_command(*sys.argv[1:])
"""
SERVE = ["orbit_serve", "--bind=127.0.0.1:0"]


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "fault", "status", "logged"),
    [
        (SERVE, "sweeps.sweep_due = sys.exit", 1, "the thread orbit-sweep died"),
        (SERVE, "node.Throttle.adjust_share = None", 1, "the task throttle died"),
        (SERVE, "node.measure_pools = fail_then_exit", 7, "the first tick failed"),
        (["orbit_maintain"], "sweeps.sweep_due = hang", 1, "hangs at"),
    ],
    ids=["dead thread", "dead task", "failed tick", "hung thread"],
)
def test_background_work_recovers_or_ends_the_process(command, fault, status, logged):
    with migrated_database("watchdog") as url:
        done = run_python("-c", PROGRAM.format(fault=fault), *command, env=orbit_environ(url), cwd=ROOT, timeout=120)

    assert logged in done.stdout + done.stderr
    assert done.returncode == status


def test_a_pool_recovers_after_a_thread_could_not_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    pool = BoundedPool("test", threads=1, waiting_max=0)
    with monkeypatch.context() as exhausted:
        exhausted.setattr(threading.Thread, "start", refuse)
        with pytest.raises(PoolSaturated):
            pool.submit(lambda: "refused")

    assert pool.submit(lambda: "done").result(60) == "done"
    assert pool.close(wait_seconds=60)
