"""Turns results into Markdown tables and into the data of the chart."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from bench.compare.results import Results
from bench.compare.systems import SYSTEMS
from bench.compare.workloads import WORKLOADS

BASELINE = "dj_queue"
PUBLISHED_PART = re.compile(r"(?<=<!-- make compare: begin -->\n).*?(?=<!-- make compare: end -->)", re.DOTALL)
PICTURE = "![Bar charts of the figures in the tables below](pictures/comparison.svg)"
SOFTWARE = {"mariadb": "MariaDB {}", "postgres": "PostgreSQL {}", "redis": "Redis {}", "django6": "{} for Django 6"}


@dataclass(frozen=True)
class Column:
    title: str
    workload: str
    figure: str = "rate"
    decimals: int = 0


EXECUTION = (
    Column("20 ms tasks/s", "20ms"),
    Column("100 ms tasks/s", "100ms", decimals=1),
    Column("No-ops/s", "noop"),
    Column("Log flushes per no-op", "noop", "log_flushes", decimals=2),
    Column("All flushes per no-op", "noop", "flushes", decimals=2),
    Column("Commits per no-op", "noop", "commits", decimals=2),
    Column("Worker memory (PSS), MiB", "noop", "worker_memory_mib"),
)
ENQUEUEING = (
    Column("Idle pickup (p50), ms", "latency", "latency_ms", decimals=1),
    Column("Enqueued/s, in bulk", "bulk"),
    Column("Enqueued/s, singly", "single"),
)
SCENARIOS = (
    Column("100 ms tasks/s, 100 slots", "100slots"),
    Column("20 ms tasks/s, distant database", "delay"),
)
CHARTED = (*EXECUTION[:4], *ENQUEUEING[:2])


def markdown(results: Results) -> str:
    software = [SOFTWARE.get(name, "{}").format(version) for name, version in sorted(results.versions.items())]
    summary = f"Commit {results.commit}, medians of {results.rounds} round{'s' * (results.rounds > 1)}."
    if any(result.system == BASELINE for result in results.measured):
        summary += f" The ratio to {BASELINE} is in parentheses."
    parts = [f"{summary}\nMachine: {', '.join([results.machine, *software])}."]
    parts += [table(results, columns) for columns in (EXECUTION, ENQUEUEING, SCENARIOS)]
    if results.delay_ms is not None:
        parts.append(f"Each round trip to the distant database took {results.delay_ms:.2f} ms longer.")
    if (spread := _largest_spread(results)) > 0:
        parts.append(
            "In the noisiest measurement, the gap between the fastest and the slowest round was "
            f"{spread:.0%} of the median."
        )
    problems = [f"- Skipped {system}: {reason}" for system, reason in results.skipped.items()]
    parts.append("\n".join(problems + [f"- Failed: {failure}" for failure in results.failures]))
    return "\n\n".join(part for part in parts if part) + "\n"


def table(results: Results, columns: Sequence[Column]) -> str:
    """Return a table without the rows and columns that were not measured."""
    measured = [column for column in columns if _medians(results, column)]
    if not measured:
        return ""
    rows = [["System", *(column.title for column in measured)], ["---"] + ["---:"] * len(measured)]
    for system in SYSTEMS.values():
        cells = [_cell(_medians(results, column), system.name, column.decimals) for column in measured]
        if any(cells):
            rows.append([system.title, *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def chart_panels(results: Results) -> list[dict[str, Any]]:
    """Return the input of programs/chart.py: one panel per measure, with one bar per system."""
    systems = [system for system in SYSTEMS.values() if any(row.system == system.name for row in results.measured)]
    return [
        {
            "title": f"{column.title}\n{'higher' if column.figure == 'rate' else 'lower'} is better",
            "decimals": column.decimals,
            "bars": [[system.title, medians.get(system.name), system.is_orbit] for system in systems],
        }
        for column in CHARTED
        if (medians := _medians(results, column))
    ]


def published(page: str, results: Results) -> str:
    """Return docs/performance.md with these results. Raises ValueError if they are incomplete."""
    missing = [
        f"{system.name} ({workload.name})"
        for system in SYSTEMS.values()
        for workload in WORKLOADS.values()
        if workload.applies_to(system)
        and sum((row.system, row.workload) == (system.name, workload.name) for row in results.measured) < results.rounds
    ]
    if missing:
        raise ValueError(f"only a complete run can be published, and rounds are missing for {', '.join(missing)}")
    updated, places = PUBLISHED_PART.subn(lambda _: f"\n{PICTURE}\n\n{markdown(results)}\n", page)
    if places != 1:
        raise ValueError("the page must have one pair of `make compare` comments")
    return updated


def _medians(results: Results, column: Column) -> dict[str, float]:
    medians = {system: results.median(system, column.workload, column.figure) for system in SYSTEMS}
    return {system: median for system, median in medians.items() if median is not None}


def _cell(medians: dict[str, float], system: str, decimals: int) -> str:
    if system not in medians:
        return ""
    text = f"{medians[system]:,.{decimals}f}"
    if system == BASELINE or not medians.get(BASELINE):
        return text
    return f"{text} ({medians[system] / medians[BASELINE]:.2f}×)"


def _largest_spread(results: Results) -> float:
    spreads = [0.0]
    for row in results.measured:
        if median := results.median(row.system, row.workload, "rate"):
            rates = results.samples(row.system, row.workload, "rate")
            spreads.append((max(rates) - min(rates)) / median)
    return max(spreads)
