"""Runs a page's examples in one module, which is the project's `shop.tasks`."""

import contextlib
import io
import re
import sys
import textwrap
import types
from concurrent.futures import ThreadPoolExecutor, wait

from manual import models
from orbit_sdk.contrib.django import task


def blocks(path, language="python"):
    return [textwrap.dedent(code) for code in re.findall(rf"```{language}\n(.*?)```", path.read_text(), re.DOTALL)]


class Page:
    def __init__(self, path):
        self.path = path
        self.not_run = set(range(len(blocks(path))))
        self.module = types.ModuleType("shop.tasks")
        self.assume(task=task, Order=models.Order, Account=models.Account, order=models.Order.objects.create())
        aliases = ("mail", "shop", "shop.tasks", "shop.middleware", "shop.caller", "shop.backend")
        sys.modules.update({**dict.fromkeys(aliases, self.module), "shop.models": models})

    def assume(self, **names):
        """Provides names that the page leaves to its reader."""
        vars(self.module).update(names)

    def execute(self, code):
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            exec(compile(code, f"<an example of {self.path.name}>", "exec"), vars(self.module))
        return printed.getvalue()

    def code(self, number):
        self.not_run.discard(number)
        return blocks(self.path)[number]

    def run(self, *numbers):
        """Returns what these examples print. They are counted from 0."""
        return "".join(self.execute(self.code(number)) for number in numbers)

    def borrow(self, guide, number):
        self.execute(blocks(self.path.with_name(guide))[number])

    def workflow(self, number, returns="None"):
        """A task whose body is an example."""
        body = textwrap.indent(f"{self.code(number)}return {returns}", "    ")
        self.execute(f"@task(steps=True, takes_context=True)\ndef example_{number}(context):\n{body}")
        return getattr(self.module, f"example_{number}")


def while_working(orbit, function, *apps):
    """Runs tasks until the function, which waits for some, has returned."""
    with ThreadPoolExecutor(1) as pool:
        called = pool.submit(function)
        while not wait([called], timeout=0.05).done:
            orbit.run_pending(*apps)
        return called.result()


def settle(orbit, result, after=0):
    """Runs the tasks that are due after that many seconds, and returns the server's record of one."""
    orbit.advance(after)
    orbit.run_pending()
    result.refresh()
    return orbit.get_task(result.id)


def equal(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"
