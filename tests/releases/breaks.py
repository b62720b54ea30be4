"""Compares two outputs of `surface.py`."""

import re
from collections.abc import Iterator


def breaks(released: str, current: str) -> Iterator[str]:
    """Each difference that can stop a program written for the release."""
    current_facts = _parse(current)
    for name, before in _parse(released).items():
        if name not in current_facts:
            if not name.startswith("constant "):  # Its value is public, but its name is not.
                yield f"{name}: removed"
            continue
        now = current_facts[name]
        yield from (f"{name}: {change}" for change in _changed_defaults(before, now))
        for fact in sorted(fact for fact in before - now if ":=" not in fact):
            is_passed_on = "**" in now and fact.isidentifier()  # `**options` accepts any keyword
            if not fact.startswith("!") and not is_passed_on:
                yield f"{name}: {fact} removed"
        for fact in sorted(now - before):
            parent = fact.removeprefix("!").rpartition(".")[0]
            # An old caller never sends a new optional object, so that object may have required fields.
            if fact.startswith("!") and (not parent or parent in before):
                yield f"{name}: {fact[1:]} is now required"


def subject_of(found: str) -> str:
    """The name by which the changelog must mention a break."""
    place, _, change = found.partition(": ")
    changed = re.sub(r"^the default of | ?(removed|is now required|changed from .*)$", "", change)
    without_body = re.sub(r" (request|\d{3})$", "", place)  # A route's bodies go together with it.
    return re.findall(r"[\w-]+", changed or without_body)[-1]


def _changed_defaults(before: set[str], now: set[str]) -> Iterator[str]:
    defaults = dict(fact.split(":=", 1) for fact in sorted(now) if ":=" in fact)
    for option, value in (fact.split(":=", 1) for fact in sorted(before - now) if ":=" in fact):
        # A member whose default was null may have none. If it has become required, that is a break of its own.
        if option in defaults or (option in now and value != "null"):
            yield f"the default of {option} changed from {value} to {defaults.get(option, 'no value')}"


def _parse(surface: str) -> dict[str, set[str]]:
    entries = (f"{line} ".partition(": ") for line in surface.splitlines())
    return {name: set(facts.split()) for name, _, facts in entries}
