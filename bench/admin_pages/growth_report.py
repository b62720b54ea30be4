"""Counts the work of the growth cases in a small and a large database, and prints a table of both."""

import json
import os
import pkgutil
import subprocess
import sys

from bench.admin_pages import growth
from bench.admin_pages.counting import Work

GROWTH_MAX = 2
UNITS_MIN = 50  # Below this, one more level of an index could double a count.


def report(small_url: str, large_url: str, only: str) -> bool:
    """Prints a Markdown table. Returns whether each case gives the same answer for at most twice the work."""
    unit = "Buffers" if large_url.startswith("postgres") else "Rows"
    print(f"| Case | {unit}, small | {unit}, large | Statements, small | Statements, large | Fault |")
    print("|---|---:|---:|---:|---:|---|")
    faults = []
    for module in _modules(only):
        for small, large in zip(_count(small_url, module, only), _count(large_url, module, only), strict=True):
            fault = fault_of(small, large)
            faults.append(fault)
            counts = " | ".join(
                f"{count:,}" for count in (small.units, large.units, small.statements, large.statements)
            )
            print(f"| {large.name} | {counts} | {fault} |", flush=True)
    if not faults:
        sys.exit("--only matches no case")
    print(f"\n{len(list(filter(None, faults)))} of {len(faults)} cases have a fault.")
    return not any(faults)


def fault_of(small: Work, large: Work) -> str:
    """Returns what is wrong with a case's two runs, or an empty string."""
    if small.answer != large.answer:
        return f"answers differ: {small.answer} and {large.answer}"
    if large.units > GROWTH_MAX * max(small.units, UNITS_MIN):
        return "reads more"
    if large.statements > GROWTH_MAX * max(small.statements, 1):
        return "sends more statements"
    return ""


def _modules(only: str) -> list[str]:
    """Returns the module whose name is the first word of `only`, to spare the others' preparation, or else all."""
    names = [module.name for module in pkgutil.iter_modules(growth.__path__) if not module.name.startswith("_")]
    names.sort(key=lambda name: name == "retention")  # It deletes the history that the others need.
    first_word = only.partition(" ")[0]
    return [first_word] if first_word in names else names


def _count(url: str, module: str, only: str) -> list[Work]:
    command = [sys.executable, "-m", "bench.admin_pages.counting", module, only]
    environ = {**os.environ, "ORBIT_DATABASE_URL": url}
    output = subprocess.run(command, env=environ, stdout=subprocess.PIPE, text=True, check=True).stdout  # noqa: S603
    return [Work(*values) for values in json.loads(output.splitlines()[-1])]
