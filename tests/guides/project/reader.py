"""Follows a guide as its reader does, in a shell of the project."""

import io
import re
import shlex
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from django.core.management import load_command_class
from django.db import transaction
from shop import tasks

from orbit_sdk import NotFound, OrbitClient
from orbit_sdk.contrib.django.models import OutboxEntry
from tests.guides.examples import guide
from tests.support.waiting import eventually

SECONDS = 120
orbit = OrbitClient.from_env()


class Reader:
    def __init__(self, page):
        self.guide = guide(page)
        self.names = {**vars(tasks), "__name__": "shop.tasks", "order": tasks.Order.objects.create()}

    def __getitem__(self, name):
        return self.names[name]

    def run(self, part, since="", **assumed):
        """Returns what the example prints. Its waits are extended, because the machine may be busy."""
        self.names.update(assumed)
        code = re.sub(r"timeout=\d0\)", f"timeout={SECONDS})", self.guide.code(part))
        with redirect_stdout(io.StringIO()) as printed:
            exec(compile(code[code.index(since) :], f"<{part}>", "exec"), self.names)
        return printed.getvalue()

    def command(self, part, *more, replacing=(), **placeholders):
        """Returns what the command prints, with more arguments and with other words for its placeholders."""
        line = re.sub(r"^(python )?manage\.py\s+orbit_cli\s|^orbit ", "", self.guide.command(part))
        words = dict(replacing, **placeholders)
        return orbit_cli(*(str(words.get(word, word)) for word in shlex.split(line, comments=True)), *more)


def orbit_cli(*arguments):
    """Raises SystemExit if the command fails."""
    with redirect_stdout(io.StringIO()) as printed:
        load_command_class("orbit_sdk.contrib.django", "orbit_cli").run_from_argv(
            ["manage.py", "orbit_cli", *arguments]
        )
    return printed.getvalue()


def sent(result):
    """The task of a result, once Orbit has it."""

    def find():
        try:
            return orbit.get_task(result.id)
        except NotFound:
            return None

    return eventually(find, SECONDS)


def ended(result, state="SUCCEEDED"):
    result.wait(SECONDS)
    task = sent(result)
    assert task.state == state, task
    return task


def worker_lines(prefix, count=1):
    """Waits until the tasks have printed that many such lines."""

    def find():
        return re.findall(rf"{prefix}.*\n", Path("service.log").read_text())

    eventually(lambda: len(find()) >= count, SECONDS, describe=find)
    return "".join(find())


def wait_for_outbox():
    eventually(lambda: not OutboxEntry.objects.filter(state="PENDING").exists(), SECONDS)


@contextmanager
def paused(queue):
    """Lets Orbit receive all tasks of the block before it starts one."""
    orbit_cli("queue", "pause", queue)
    try:
        yield
        wait_for_outbox()
    finally:
        orbit_cli("queue", "resume", queue)


@contextmanager
def as_in_a_test_case():
    wait_for_outbox()  # The in-memory Orbit would take its entries.
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def equal(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"


def contains(text, part):
    assert part in text, f"{part!r} is not in {text!r}"
