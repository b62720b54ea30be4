"""Writes the figures that help to choose a queue, or to size a deployment, into docs/performance.md."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bench.compare import report
from bench.compare.results import Results
from bench.compare.systems import SYSTEMS
from bench.compare.workloads import ARRIVALS, LIGHT_RATES, WORKLOADS

MARKED_PART = re.compile(r"(<!-- make compare: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
CHARTS = {"sustained": ("comparison.svg", report.chart_panels), "fleet": ("fleet.svg", report.fleet_panels)}  # by part
FLEET_ROWS = ("fleet-one-postgres", "fleet", "fleet-keys", "fleet-limit", "fleet-relay")


@dataclass(frozen=True)
class Part:
    """A table of the page, and the workloads that it needs."""

    workloads: Sequence[str]
    table: Callable[[Results], str]

    def missing(self, results: Results) -> list[str]:
        return [
            f"{system} ({workload})"
            for workload in self.workloads
            for system in SYSTEMS
            if WORKLOADS[workload].applies_to(SYSTEMS[system]) and results.missing_rounds(system, WORKLOADS[workload])
        ]

    def text(self, results: Results) -> str:
        rounds = WORKLOADS[self.workloads[0]].rounds_of(results.rounds)
        origin = f"{report.origin(results.commit, rounds)} {report.noise(results, self.workloads)}"
        return f"{self.table(results)}\n\n{origin.strip()}"


PARTS = {
    "sustained": Part(("sustained-postgres",), lambda results: report.sustained_table(results, "postgres")),
    "short-tasks": Part(("short-tasks",), report.short_tasks_table),
    "light": Part(("light-postgres",), lambda results: report.light_table(results, "postgres", LIGHT_RATES[0])),
    "celery-worker": Part(("celery-worker",), report.celery_table),
    "cost": Part(("cost-postgres", "cost-mariadb"), report.cost_table),
    "fleet": Part(FLEET_ROWS, lambda results: report.fleet_table(results, FLEET_ROWS)),
    "arrivals": Part([workload.name for workload in ARRIVALS], report.arrivals_table),
}


def measured_parts(results: Results) -> dict[str, Part]:
    workloads = {result.workload for result in results.measured}
    return {name: part for name, part in PARTS.items() if workloads.intersection(part.workloads)}


def published(page: str, results: Results) -> str:
    """Return the page with the parts that the run measured. Raises ValueError if one of them is incomplete."""
    parts = measured_parts(results)
    if not parts:
        raise ValueError("the page has no table for these workloads")
    if missing := [measurement for part in parts.values() for measurement in part.missing(results)]:
        raise ValueError(f"only complete tables can be published, and rounds are missing for {', '.join(missing)}")
    if unmarked := parts.keys() - {match[2] for match in MARKED_PART.finditer(page)}:
        raise ValueError(f"the page has no `make compare` comment for {', '.join(sorted(unmarked))}")

    def updated(match: re.Match[str]) -> str:
        start, name, end = match.groups()
        return f"{start}\n{parts[name].text(results)}\n\n{end}" if name in parts else match[0]

    return MARKED_PART.sub(updated, page)
