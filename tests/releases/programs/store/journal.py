"""A file in which the tasks say what they do. It does not depend on Orbit or on a database."""

import json
import os
from pathlib import Path
from typing import NamedTuple

FILE = "journal.jsonl"


class Entry(NamedTuple):
    event: str
    task: str
    order: int
    pid: int


def write(event, task, order):
    with Path(FILE).open("a") as file:
        file.write(json.dumps(Entry(event, task, order, os.getpid())) + "\n")


def read(folder):
    *lines, _unfinished = (folder / FILE).read_text().split("\n")
    return [Entry(*json.loads(line)) for line in lines]
