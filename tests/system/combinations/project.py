"""The project's task functions. A run defines each as a task with options of its own, and chooses how attempts end."""

import re
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from orbit_sdk import Cancelled, Done, Fail, NotDone, Retry, Snooze, Unknown
from orbit_sdk.contrib.django import task
from tests.system.combinations import options
from tests.system.combinations.options import HOUR, MINUTE
from tests.system.combinations.tenants import TENANTS, current_tenant

GENERATIONS_MAX = 2
PARTS = 3
SUCCEED, INTERRUPTED = "succeed", "interrupted"
ENDINGS = {
    "raise": lambda dice: ValueError("it broke"),
    "fail": lambda dice: Fail("BROKEN", "it cannot work"),
    INTERRUPTED: lambda dice: Unknown("its process has ended"),
    "retry": lambda dice: Retry(after=dice.choice([0, HOUR])),
    "doubt": lambda dice: Unknown("no answer"),
    "snooze": lambda dice: Snooze(dice.choice([MINUTE, HOUR]), hold=dice.choice([None, None, "queue", "fairness_key"])),
}

current = ContextVar("current")  # the `Script` of the function that a worker calls


def first(context, subject, call):
    return current.get().perform(context, call)


def second(context, subject, call):
    return current.get().perform(context, call)


def third(context, subject, call):
    return current.get().perform(context, call)


def notified(context, subject, call):
    return current.get().end(context, call)


def failed(context, subject, call, state, result_id):
    return current.get().end(context, call)


def settled(context, subject, call, outcome):
    return current.get().end(context, call)


def look_up(subject, call):
    script = current.get()
    script.project.note("looked up", None, call)
    return script.dice.choice([Done(call), NotDone(), None])


class Note(NamedTuple):
    """Something that the project's code has done."""

    event: str
    task_id: str | None
    call: str
    tenant: str | None  # the active one
    value: Any


class Project:
    def __init__(self, dice, rates):
        self.dice, self.rates = dice, rates
        self.notes = []
        self.notified = task(notified, retry=2, takes_context=True)
        task(failed, retry=2, takes_context=True)
        task(settled, retry=2, takes_context=True)
        self.options = {
            function.__name__: options.of_definition(dice.about(function.__name__), rates)
            for function in (first, second, third)
        }
        self.tasks = [
            task(function, **options.OF_EVERY_TASK, **self.options[function.__name__])
            for function in (first, second, third)
        ]

    def note(self, event, context, call, value=None):
        self.notes.append(Note(event, context and context.task.task_id, call, current_tenant(), value))

    def tenant_of(self, call):
        """A call has the tenant of the first call in its family."""
        first_call = re.split(r"[.+]", call)[0]
        dice = self.dice.about(f"tenant of {first_call}")
        return dice.choice([TENANTS[0], *TENANTS]) if dice.chance(self.rates.get("tenants", 0)) else None

    def children_of(self, call):
        """Returns the task and the name of each child of a call. They are the same for every attempt."""
        dice, depth = self.dice.about(f"children of {call}"), call.count(".") + 1
        if depth > GENERATIONS_MAX or not dice.chance(self.rates.get("children", 0) / depth):
            return []
        children = []
        for number in range(1, dice.choice([1, 2, 3]) + 1):
            child = dice.choice(self.tasks)
            chosen = options.of_child(dice.about(number), self.rates, child, depth)
            children.append((child.using(**chosen), f"{call}.{number}"))
        return children


class Script:
    """What one call of a function does. `ending` is SUCCEED or a key of ENDINGS."""

    def __init__(self, project, dice, ending=SUCCEED, *, heeds_cancel=True):
        self.project, self.dice = project, dice
        self.is_asked_to_stop = lambda: False  # whether Orbit has stored a cancel of the task
        self.has_completed_step = False
        self._ending, self._heeds_cancel = ending, heeds_cancel
        self._could_know_of_cancel = False

    def perform(self, context, call):
        self.project.note("ran", context, call)
        self._could_know_of_cancel = context.cancel_reason == "REQUESTED"
        if context.task_result.task.steps:
            try:
                return self._perform_workflow(context, call)
            except Cancelled as cancel:
                if cancel.reason == "REQUESTED":
                    context.step("undo", lambda: None)
                raise
        for child, name in self.project.children_of(call):
            context.publish(child, args=[0], kwargs={"call": name})
        return self.end(context, call)

    def _perform_workflow(self, context, call):
        shape = self.project.dice.about(f"steps of {call}")
        for part in range(PARTS):
            with suppress(Cancelled):  # A careless loop.
                context.step(f"part {part}", self._do_part, context, call)
            if self._ending == INTERRUPTED and self.has_completed_step:
                raise ENDINGS[INTERRUPTED](self.dice)
        if shape.about("enqueues").chance(self.project.rates.get("enqueues", 0)):
            notify = self.project.notified.using(priority=self.dice.choice([0, 10]))
            self.project.note("enqueued", context, call, notify.enqueue(0, call=f"{call}+").id)
        if shape.chance(0.2):
            context.sleep("pause", MINUTE)
        children = self.project.children_of(call)
        described = [context.child(child, args=[0], kwargs={"call": name}) for child, name in children]
        results = context.gather(described, name="children", return_exceptions=True)
        for (_, name), result in zip(children, results, strict=True):
            self.project.note("gathered", context, call, (name, result))
        return context.using(once=shape.chance(0.3)).step("work", self._do_work, context, call)

    def _do_part(self, context, call):
        self.project.note("began a step", context, call, self._could_know_of_cancel)
        self._could_know_of_cancel = self.is_asked_to_stop()  # The answer to this step's record tells the worker.
        self.has_completed_step = True

    def _do_work(self, context, call):
        self.project.note("began a step", context, call, self._could_know_of_cancel)
        return self.end(context, call)

    def end(self, context, call):
        self.project.note("ended", context, call)
        if self._heeds_cancel:
            context.raise_if_cancelled()
        if self._ending != SUCCEED:
            raise ENDINGS[self._ending](self.dice)
        return call
