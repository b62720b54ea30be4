"""The project's task functions. A run defines each as a task with options of its own, and chooses how attempts end."""

from contextvars import ContextVar

from orbit_sdk import Done, Fail, NotDone, Retry, Snooze, Unknown
from orbit_sdk.contrib.django import task
from tests.combinations import options
from tests.combinations.options import HOUR, MINUTE

GENERATIONS_MAX = 2
SUCCEED = "succeed"
ENDINGS = {
    "raise": lambda dice: ValueError("it broke"),
    "fail": lambda dice: Fail("BROKEN", "it cannot work"),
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


def failed(context, subject, call, state, result_id):
    return current.get().end(context)


def settled(context, subject, call, outcome):
    return current.get().end(context)


def look_up(subject, call):
    return current.get().dice.choice([Done(None), NotDone(), None])


class Project:
    def __init__(self, dice, rates):
        self.dice, self.rates = dice, rates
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
        self._ending, self._heeds_cancel = ending, heeds_cancel

    def perform(self, context, call):
        own_task, shape = context.task_result.task, self.project.dice.about(f"steps of {call}")
        children = self.project.children_of(call)
        if not own_task.steps:
            for child, name in children:
                context.publish(child, args=[0], kwargs={"call": name})
            return self.end(context)
        context.step("prepare", lambda: None)
        if shape.chance(0.2):
            context.sleep("pause", MINUTE)
        described = [context.child(child, args=[0], kwargs={"call": name}) for child, name in children]
        context.gather(described, name="children", return_exceptions=True)
        return context.using(once=shape.chance(0.3)).step("work", self.end, context)

    def end(self, context):
        if self._heeds_cancel:
            context.raise_if_cancelled()
        if self._ending != SUCCEED:
            raise ENDINGS[self._ending](self.dice)
