"""Records what the project's code really did, independently of Orbit."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

FILE = "journal.txt"
STOP_FILE = "stop"  # Once it exists, the load ends and steps take no time.
STEPS = 60


class Work(NamedTuple):
    """A task, or one step of a workflow."""

    kind: str
    number: int
    step: int = 0


class Entry(NamedTuple):
    event: str  # enqueued, began or ended
    process: str  # the name of the copy, which its children inherit
    work: Work


def work_of(kind: str, number: int) -> list[Work]:
    return [Work(kind, number, step) for step in range(STEPS if kind == "workflow" else 1)]


def write(event: str, work: Work) -> None:
    with Path(FILE).open("a") as file:
        file.write(f"{event} {os.environ['PROCESS_NAME']} {work.kind} {work.number} {work.step}\n")


@contextmanager
def doing(work: Work) -> Iterator[None]:
    write("began", work)
    yield
    write("ended", work)


def read(folder: Path) -> list[Entry]:
    *lines, _incomplete = (folder / FILE).read_text().split("\n")
    return list(map(_parse, lines))


@cache  # The journal is polled.
def _parse(line: str) -> Entry:
    event, process, kind, number, step = line.split()
    return Entry(event, process, Work(kind, int(number), int(step)))
