"""Generates combinations of task options. Each option has few values, so that tasks often share a key."""

from dataclasses import replace
from datetime import timedelta

from django.utils import timezone

from orbit_sdk import Debounce, RetryPolicy, StartRate
from tests.system.combinations.installation import START

MINUTE, HOUR = 60, 3600
TAGS = ("red", "blue")
CUSTOMERS = ("ann", "bob")
QUEUES = {
    "default": {},
    "narrow": {"max_running": 1},
    "short": {"max_unfinished": 3},
    "metered": {"key_max_running": 1, "start_rate": StartRate(3, per_ms=60_000)},
}
MISSING_QUEUE = "missing"  # Orbit refuses its calls until an operator creates it.

RETRIES = (2, RetryPolicy.safe(3, initial_backoff_ms=0, max_backoff_ms=0), RetryPolicy.on_request(2))

# The options of `using()`.
OF_CALLS = {
    "retry": lambda dice: dice.choice(RETRIES),
    "timeout": lambda dice: dice.choice([MINUTE, HOUR]),
    "expires_in": lambda dice: dice.choice([2 * MINUTE, 2 * HOUR]),
    "run_after": lambda dice: timezone.now() + timedelta(seconds=dice.choice([MINUTE, HOUR])),
    "key": lambda dice: "key",  # The caller makes it unique.
    "resource_key": lambda dice: dice.choice(["printer", "scanner"]),
    "fairness_key": lambda dice: dice.choice(CUSTOMERS),
    "sequence_key": lambda dice: dice.choice(["s1", "s1", "s2"]),
    "sequence_on_failure": lambda dice: dice.choice(["halt", "halt", "continue"]),
    "unique": lambda dice: dice.choice([True, "u1"]),
    "debounce": lambda dice: Debounce(dice.choice(["d1", "d2"]), wait=MINUTE, max_wait=dice.choice([None, 3 * MINUTE])),
    "tags": lambda dice: dice.sample(TAGS, dice.choice([1, 1, 2])),
    "sensitive": lambda dice: True,
    "priority": lambda dice: dice.choice([-10, 50]),
    "queue_name": lambda dice: dice.choice([*QUEUES, *QUEUES, MISSING_QUEUE]),
}
# The options that only `@task` takes.
OF_DEFINITIONS = {
    "atomic": lambda dice: "project",
    "steps": lambda dice: True,
    "step_retry": lambda dice: 2,
    "retry_on": lambda dice: ValueError,
    "reconcile": lambda dice: "tests.system.combinations.project.look_up",
    "reconcile_after": lambda dice: MINUTE,
    "on_failure": lambda dice: "tests.system.combinations.project.failed",
    "on_settled": lambda dice: "tests.system.combinations.project.settled",
    "aliases": lambda dice: [f"former.name{dice.getrandbits(32)}"],
}
OF_EVERY_TASK = {"takes_context": True, "ignore_in_keys": ["call"]}
LEFT_OUT = {
    "process": "a child process cannot share the clock",
    "schedule": "a run takes no arguments, so the history could not name it",
    "timezone": "it needs a schedule",
    "backend": "another backend has an outbox and a server of its own",
}
# What a task's code does, besides succeeding and failing.
BEHAVIORS = ("children", "snoozes", "enqueues")
FEATURES = (*OF_CALLS, *OF_DEFINITIONS, *BEHAVIORS, "tenants")

# An option is dropped if one that it excludes was chosen before it, or if one that it needs is missing.
EXCLUDES = {
    "debounce": {"sequence_key", "unique", "run_after"},
    "steps": {"atomic"},
    "reconcile": {"atomic", "steps", "retry"},
}
NEEDS = {
    "sequence_on_failure": "sequence_key",
    "step_retry": "steps",
    "retry_on": "retry",
    "reconcile_after": "reconcile",
}
NOT_FOR_CHILDREN = {"key", "unique"}


def of_definition(dice, rates):
    """Returns the options of a decorator. `rates` has the probability of each feature."""
    return _draw(dice, rates, {"retry": OF_CALLS["retry"], **OF_DEFINITIONS})


def of_call(dice, rates, task):
    """Returns options for `task.using()`."""
    options = _draw(dice, rates, OF_CALLS)
    if task.reconcile or task.retry_on:
        options.pop("retry", None)
    if "run_after" in options and "expires_in" in options:
        options["expires_in"] += HOUR  # It includes the delay.
    return options


def of_child(dice, rates, task, depth):
    """Like `of_call`. Each generation has its own keys, or two parents could wait for each other's turn."""
    options = {name: value for name, value in of_call(dice, rates, task).items() if name not in NOT_FOR_CHILDREN}
    if "sequence_key" in options:
        options["sequence_key"] += f"-{depth}"
    if "debounce" in options:
        options["debounce"] = replace(options["debounce"], key=debounce_key_of_children(depth))
    if "run_after" in options:  # Every attempt of the parent must submit the same child.
        options["run_after"] = START + timedelta(hours=1)
    if options.get("queue_name") == MISSING_QUEUE:
        del options["queue_name"]
    return options


def debounce_key_of_children(depth):
    return f"d-{depth}"


def _draw(dice, rates, generators):
    options = {}
    for name, generate in generators.items():
        own_dice = dice.about(name)
        is_allowed = options.keys().isdisjoint(EXCLUDES.get(name, ())) and (name not in NEEDS or NEEDS[name] in options)
        if is_allowed and own_dice.chance(rates.get(name, 0)):
            options[name] = generate(own_dice)
    return options


def describe(options):
    return ", ".join(f"{name}={_text(value)}" for name, value in options.items())


def _text(value):
    if isinstance(value, RetryPolicy):
        return f"{value.mode}({value.max_attempts})"
    if isinstance(value, Debounce):
        return value.key
    if hasattr(value, "strftime"):
        return value.strftime("%d %H:%M:%S")
    return getattr(value, "__name__", value)
