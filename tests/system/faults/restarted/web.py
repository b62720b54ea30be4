"""Stands in for a web process: keeps a fixed number of tasks of each kind unfinished."""

import itertools
import sys
import time
from importlib import import_module
from pathlib import Path

import django

from tests.system.faults.restarted import journal

UNFINISHED = {"plain": 4, "coroutine": 4, "process": 3, "workflow": 3, "short": 8}  # for each worker


def main(workers: int) -> None:
    django.setup()
    tasks = import_module("tests.system.faults.restarted.tasks")
    numbers = itertools.count()
    awaited: set[journal.Work] = set()
    while not Path(journal.STOP_FILE).exists():
        awaited -= {entry.work for entry in journal.read(Path()) if entry.event == "ended"}
        for kind, wanted in UNFINISHED.items():
            for number in itertools.islice(numbers, workers * wanted - sum(work.kind == kind for work in awaited)):
                getattr(tasks, kind).enqueue(number)
                journal.write("enqueued", journal.Work(kind, number))
                awaited.add(journal.work_of(kind, number)[-1])
        time.sleep(0.4)


if __name__ == "__main__":
    main(int(sys.argv[1]))
