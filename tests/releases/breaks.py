"""Compares two outputs of `surface.py`."""

from collections.abc import Iterator


def breaks(released: str, current: str) -> Iterator[str]:
    """Each difference that can stop a program written for the release."""
    current_facts = _parse(current)
    for name, before in _parse(released).items():
        if name not in current_facts:
            yield f"{name}: removed"
            continue
        now = current_facts[name]
        for fact in sorted(before - now):
            is_passed_on = "**" in now and fact.isidentifier()  # `**options` accepts any keyword
            if not fact.startswith("!") and not is_passed_on:
                yield f"{name}: {fact} removed"
        for fact in sorted(now - before):
            parent = fact.removeprefix("!").rpartition(".")[0]
            # An old caller never sends a new optional object, so that object may have required fields.
            if fact.startswith("!") and (not parent or parent in before):
                yield f"{name}: {fact[1:]} is now required"


def _parse(surface: str) -> dict[str, set[str]]:
    entries = (f"{line} ".partition(": ") for line in surface.splitlines())
    return {name: set(facts.split()) for name, _, facts in entries}
