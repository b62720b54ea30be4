"""The project's tasks, before and after the deploy. Each appends a line to a file."""

from pathlib import Path

from orbit_sdk.contrib.django import task
from orbit_sdk.shared.version import VERSION


def record(name, value):
    with Path(f"{name}.txt").open("a") as file:
        file.write(f"{value}\n")


def recorded(name):
    path = Path(f"{name}.txt")
    return list(map(int, path.read_text().split())) if path.exists() else []


@task
def report_failure(number, name=None):
    record("reported", number)


OPTIONS = {} if VERSION == "1.8.0" else {"on_failure": report_failure}


@task(**OPTIONS)
def apply(number, name="ordered"):
    record(name, number)


@task(queue_name="old", **OPTIONS)
def fail(number):
    raise ValueError(number)
