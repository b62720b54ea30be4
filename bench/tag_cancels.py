"""Compares `cancel_all()` with a loop of `cancel()`, and measures what it delays, in the project of `bench.cancels`.

`python -m bench.tag_cancels [TASKS] [--rounds N]`
"""

import argparse
import statistics
import time
from collections import defaultdict
from contextlib import ExitStack

from bench.cancels import SLOTS, UNDELIVERED, UNFINISHED, UNSENT, Project

TASK_SECONDS = 0.02
PROBES = ("cancel", "signal", "task")
PROBES_MAX = 30  # of each kind in one measurement
STARTED = "SELECT COUNT(*) FROM orbit.orbit_attempt"
RUNNING = "orbit.orbit_task WHERE state = 'RUNNING'"


class Mailings:
    def __init__(self, project: Project, tasks: int) -> None:
        self._project = project
        self._tasks = tasks
        self._count = 0

    def cancel(self, action: str) -> dict[str, float]:
        """Cancel a mailing whose workers resume when the caller commits. Return the seconds and the started tasks."""
        project = self._project
        tag = self._queue_mailing()
        started_before = project.database.number(STARTED)
        began, _ = project.caller.call(action, tag)
        (project.folder / tag).touch()
        project.wait_for(UNDELIVERED, pause=0.02)
        seconds = time.monotonic() - began
        project.wait_for(UNFINISHED)
        return {"seconds": seconds, "started": project.database.number(STARTED) - started_before}

    def delays_behind_cancel(self) -> dict[str, float]:
        self._project.caller.call("prepare_probes", PROBES_MAX)
        tag = self._queue_mailing()
        self._project.caller.call("cancel_all", tag)
        return self._probe(tag, UNDELIVERED)

    def delays_behind_backlog(self) -> dict[str, float]:
        self._project.caller.call("prepare_probes", PROBES_MAX)
        tag = self._occupy_slots()
        self._project.caller.call("send_mailing", tag, self._tasks, TASK_SECONDS)
        return self._probe(tag, UNSENT)

    def _probe(self, tag: str, backlog: str) -> dict[str, float]:
        """Return the median seconds that each kind of probe takes to reach Orbit while `backlog` has rows."""
        project = self._project
        samples: dict[str, list[float]] = defaultdict(list)
        for _ in range(PROBES_MAX):
            for kind in PROBES:
                began, ended = project.caller.call("probe", kind)
                samples[kind].append(ended - began)
            if not project.database.number(f"SELECT COUNT(*) FROM (SELECT 1 FROM {backlog} LIMIT 1) found"):
                break
        project.wait_for(UNSENT)
        project.caller.call("cancel_all", tag)
        project.caller.call("cancel_all", "probe")
        project.wait_for(UNDELIVERED)
        (project.folder / tag).touch()
        project.wait_for(UNFINISHED)
        return {kind: statistics.median(samples[kind]) for kind in PROBES}

    def _queue_mailing(self) -> str:
        tag = self._occupy_slots()
        self._project.caller.call("send_mailing", tag, self._tasks, TASK_SECONDS)
        self._project.wait_for(UNSENT)
        return tag

    def _occupy_slots(self) -> str:
        """Block the worker until a file exists, and return its name, which is also the next mailing's tag."""
        self._count += 1
        tag = f"mailing-{self._count}"
        self._project.caller.call("send", "django", SLOTS, str(self._project.folder / tag))
        self._project.wait_for(UNSENT)
        self._project.wait_for(RUNNING, rows=SLOTS)
        return tag


def compare(label: str, ours: list[dict[str, float]], baseline: list[dict[str, float]]) -> None:
    for name in ours[0]:
        first, second = (statistics.median(run[name] for run in runs) for runs in (ours, baseline))
        ratio = f"{first / second:.2f}" if second else "undefined"
        print(f"{label}, {name}: {first:.3f} against {second:.3f}, ratio {ratio}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tasks", type=int, nargs="?", default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if options.tasks < 1 or options.rounds < 1:
        parser.error("tasks and --rounds must be at least 1")
    with ExitStack() as stack:
        mailings = Mailings(Project(stack), options.tasks)
        by_tag, in_loop, behind_cancel, behind_backlog = [], [], [], []
        for _ in range(options.rounds):
            by_tag.append(mailings.cancel("cancel_all"))
            in_loop.append(mailings.cancel("cancel_each"))
            behind_cancel.append(mailings.delays_behind_cancel())
            behind_backlog.append(mailings.delays_behind_backlog())
    compare("cancel_all() against a loop of cancel()", by_tag, in_loop)
    compare("Seconds behind cancel_all() against a backlog", behind_cancel, behind_backlog)


if __name__ == "__main__":
    main()
