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
FLEET_ROWS = ("fleet", "fleet-keys", "fleet-limit", "fleet-relay", "fleet-one-postgres")
ORBIT = "orbit-django"


@dataclass(frozen=True)
class Part:
    """Tables of the page that come from one run."""

    workloads: Sequence[str]
    tables: Callable[[Results], Sequence[str]]
    systems: Sequence[str] = tuple(SYSTEMS)

    def missing(self, results: Results) -> list[str]:
        return [
            f"{system} ({workload})"
            for workload in self.workloads
            for system in self.systems
            if WORKLOADS[workload].applies_to(SYSTEMS[system]) and results.missing_rounds(system, WORKLOADS[workload])
        ]

    def text(self, results: Results) -> str:
        rounds = WORKLOADS[self.workloads[0]].rounds_of(results.rounds)
        origin = f"{report.origin(results.commit, rounds)} {report.noise(results, self.workloads)}"
        return "\n\n".join([*self.tables(results), origin.strip()])


PARTS = {
    "sustained": Part(("sustained-postgres", "sustained-mariadb"), report.sustained_tables),
    "short-tasks": Part(("short-tasks",), lambda results: [report.short_tasks_table(results)]),
    "light": Part(
        ("light-postgres",),
        lambda results: [
            report.light_table(results, "postgres", LIGHT_RATES[0]),
            report.table(results, report.idle_columns("postgres"), "One instance on PostgreSQL"),
        ],
    ),
    "celery-worker": Part(("celery-worker",), lambda results: [report.celery_table(results)]),
    "celery-idle": Part(("celery-idle",), lambda results: [report.idle_celery_table(results)]),
    "cost": Part(("cost-postgres", "cost-mariadb"), lambda results: [report.cost_table(results)]),
    "copies": Part(("copies",), lambda results: [report.copies_table(results, ORBIT)], [ORBIT]),
    "fleet": Part(FLEET_ROWS, lambda results: [report.fleet_table(results, FLEET_ROWS)]),
    "arrivals": Part([workload.name for workload in ARRIVALS], lambda results: [report.arrivals_table(results)]),
    "snapshot": Part(("snapshot",), lambda results: [report.snapshot_table(results, ORBIT)], [ORBIT]),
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
