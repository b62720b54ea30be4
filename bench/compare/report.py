"""Turns results into Markdown tables and into the data of the chart."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from bench.compare.results import Results, Series
from bench.compare.systems import ENGINES, SYSTEMS
from bench.compare.workloads import (
    ARRIVALS,
    COMMIT_MS,
    FLEETS,
    LIGHT_RATES,
    MANY_SLOTS,
    PACED_RATE,
    ROUND_TRIP_MS,
    WITH_PEER,
    WORKLOADS,
)

BASELINE = "dj_queue"
SOFTWARE = {
    "mariadb": "MariaDB {}",
    "mysql": "MySQL {}",
    "postgres": "PostgreSQL {}",
    "sqlite": "SQLite",
    "redis": "Redis {}",
    "project": "{} for Django 6",
}


@dataclass(frozen=True)
class Column:
    title: str
    workload: str
    figure: str = "rate"
    decimals: int = 0


SHORT_TASK_COLUMNS = (
    Column("Tasks/s", "short-tasks", "rate_1"),
    Column("A slot idles between tasks, ms", "short-tasks", "slot_idle_ms_1"),
    Column("CPU per task, ms", "short-tasks", "total_cpu_ms_1", 1),
)
COSTS = (  # title, figure, decimals
    ("CPU per empty task, ms", "total_cpu_ms", 1),
    ("Of that, in the node", "node_cpu_ms", 1),
    ("CPU per task in a backlog of {backlog:,}, ms", "backlog_total_cpu_ms", 1),
    ("CPU per task in a backlog of {tenfold:,}, ms", "tenfold_backlog_total_cpu_ms", 1),
    ("Bytes stored per finished task", "bytes", 0),
    ("The same, without dead rows and reserved space", "used_bytes", 0),
    ("Statements per second when idle", "idle_statements", 0),
    ("Memory when idle (PSS), MiB", "idle_memory_mib", 0),
    ("Connections when idle", "idle_connections", 0),
    ("Connections when busy", "busy_connections", 0),
)
FLEET_FIGURES = (  # title, figure, decimals, whether it has a ratio
    ("Tasks/s", "rate", 1, True),
    ("CPU per task, ms", "total_cpu_ms", 1, True),
    ("Lock waits per task, ms", "lock_wait_ms", 1, False),
    ("Machine busy, %", "machine_percent", 0, False),
)
RETENTION_FIGURES = (  # title, figure, decimals
    ("Sustained tasks/s", "rate", 0),
    ("Deleted tasks/s", "deleting_rate", 0),
    ("Ratio of the rates", "rate_ratio", 2),
    ("Wait (p99), ms", "wait_p99_ms", 0),
    ("The same during retention", "deleting_wait_p99_ms", 0),
    ("Ratio of the waits", "wait_ratio", 2),
    ("Outbox pruning: ratio of the rates", "outbox_rate_ratio", 2),
    ("Outbox pruning: ratio of the waits", "outbox_wait_ratio", 2),
)
CELERY_LOADS = {"burst": "in a burst", "paced": f"at {PACED_RATE} tasks/s"}
CELERY_PHASES = {
    "first": "the first ten tasks together",
    "recycling": "a task and the replacement of its child",
    **{f"{load}_no_query": f"a task without a query, {title}" for load, title in CELERY_LOADS.items()},
    **{f"{load}_one_query": f"a task with one query, {title}" for load, title in CELERY_LOADS.items()},
    "idle": "an idle second",
}
CELERY_COSTS = (  # title, figure, decimals
    ("Memory of the whole command (PSS), MiB", "memory_mib", 0),
    ("The same, after a full garbage collection in each child", "collected_memory_mib", 0),
    ("CPU of the command until it is ready, ms", "start_cpu_ms", 0),
    *((f"CPU for {title}, ms", f"{phase}_total_cpu_ms", 1) for phase, title in CELERY_PHASES.items()),
    *(
        (f"{counted} for a task without a query, {title}", f"{load}_no_query_{figure}", decimals)
        for counted, figure, decimals in (("New connections", "connections", 2), ("Statements", "statements", 1))
        for load, title in CELERY_LOADS.items()
    ),
)
CELERY_PROCESSES = {
    "producer": "Producer",
    "worker": "Main process",
    "children": "Children",
    "node": "Orbit's server",
    "database": "PostgreSQL",
    "redis": "Redis",
}
CELERY_TUNING = (
    "The Celery rows are tuned with `acks_late` and persistent connections. They do not show what the defaults cost."
)
CHARTED = Column("Tasks/s on PostgreSQL", "sustained-postgres")


def sustained_columns(engine: str) -> list[Column]:
    workload = f"sustained-{engine}"
    return [
        Column("Sustained tasks/s", workload),
        Column("Wait at half that rate (p99), ms", workload, "wait_p99_ms"),
        Column("CPU per task, ms", workload, "total_cpu_ms", decimals=1),
    ]


def light_columns(engine: str, rate: int) -> list[Column]:
    workload = f"light-{engine}"
    return [
        Column("CPU per task, ms", workload, f"total_cpu_ms_at_{rate}", decimals=1),
        Column("Statements per task", workload, f"statements_at_{rate}", decimals=1),
        Column("Writing commits per task", workload, f"writing_commits_at_{rate}", decimals=1),
        Column("Wait (p50), ms", workload, f"wait_p50_ms_at_{rate}"),
        Column("Wait (p99), ms", workload, f"wait_p99_ms_at_{rate}"),
    ]


def idle_and_backlog_columns(engine: str) -> list[Column]:
    workload = f"light-{engine}"
    return [
        Column("Statements per second when idle", workload, "idle_statements"),
        Column("CPU per second when idle, ms", workload, "idle_total_cpu_ms"),
        Column("Statements per task in a backlog", workload, "drain_statements", decimals=1),
        Column("Writing commits per task in a backlog", workload, "drain_writing_commits", decimals=2),
    ]


def retention_columns(engine: str) -> list[Column]:
    return [Column(title, f"retention-{engine}", figure, decimals) for title, figure, decimals in RETENTION_FIGURES]


def markdown(results: Results) -> str:
    software = [SOFTWARE.get(name, "{}").format(version) for name, version in sorted(results.versions.items())]
    summary = origin(results.commit, results.rounds)
    parts = [f"{summary}\nMachine: {', '.join(dict.fromkeys([results.machine, *software]))}."]
    parts += _section(
        "Celery with default settings",
        "The same `celery worker` command runs ten children and tasks of 20 ms in a large project. CPU time includes "
        "the producer, PostgreSQL and Redis. Ratios are to Celery on Redis.",
        [celery_table(results), *(celery_cpu_table(results, system) for system in _celery_systems(results))],
    )
    parts += _section(
        "Sustained load",
        f"Rates count stored results. Ratios are to {BASELINE}. {CELERY_TUNING}",
        [sustained_table(results, engine) for engine in reversed(ENGINES)],
    )
    if any(result.system == "pgqueuer" for result in results.measured):
        parts.append("pgqueuer stores no results. Its rate counts the successes in its log table.")
    parts += _section(
        "Light load",
        f"Tasks come from another machine. A round trip takes {ROUND_TRIP_MS} ms, and a commit {COMMIT_MS} ms. "
        "These figures are from one round. Costs per task are above idle, and include the task's own two statements "
        f"and one commit. Ratios are to {BASELINE}.",
        [light_table(results, engine, rate) for engine in ENGINES for rate in LIGHT_RATES]
        + [table(results, idle_and_backlog_columns(engine), f"On {title}") for engine, title in ENGINES.items()],
    )
    parts += _section(
        "Cost of a task", f"These figures are from one round. Ratios are to {BASELINE}.", [cost_table(results)]
    )
    parts += _section(
        "A backlog of short tasks",
        f"One instance runs tasks of 20 ms. A round trip takes {ROUND_TRIP_MS} ms, and a commit {COMMIT_MS} ms. "
        f"Ratios are to {BASELINE}.",
        [short_tasks_table(results), fleet_table(results, [MANY_SLOTS.name])],
    )
    parts += _section(
        "A fleet",
        f"Except at real speed, this is a simulation that is slowed {results.slowdown} times. "
        f"CPU time includes the database. Ratios are to as many instances of {BASELINE}.",
        [fleet_table(results, [workload.name for workload in FLEETS])],
    )
    parts += _section(
        "A stream of tasks",
        f"Single tasks arrive during the same slowed simulation. Ratios are to {BASELINE}, which has no fairness keys.",
        [arrivals_table(results)],
    )
    parts += _section(
        "Retention",
        f"A round trip takes {ROUND_TRIP_MS} ms, and a commit {COMMIT_MS} ms. These figures are from one round. "
        "While retention deletes, empty tasks arrive at half the sustained rate.",
        [table(results, retention_columns(engine), f"On {title}") for engine, title in ENGINES.items()],
    )
    parts.append(noise(results, list(WORKLOADS)))
    problems = [f"- Skipped {system}: {reason}" for system, reason in results.skipped.items()]
    parts.append("\n".join(problems + [f"- Failed: {failure}" for failure in results.failures]))
    return "\n\n".join(part for part in parts if part) + "\n"


def origin(commit: str, rounds: int) -> str:
    return f"Commit {commit}, medians of {rounds} rounds." if rounds > 1 else f"Commit {commit}, one round."


def noise(results: Results, workloads: Sequence[str]) -> str:
    """Return a sentence on how much the rates differ between rounds, if they do."""
    spreads = [0.0]
    for row in results.measured:
        if row.workload in workloads and (median := results.median(row.system, row.workload, "rate")):
            rates = results.samples(row.system, row.workload, "rate")
            spreads.append((max(rates) - min(rates)) / median)
    return f"A system's rates differed between rounds by up to {max(spreads):.0%}." if any(spreads) else ""


def table(results: Results, columns: Sequence[Column], heading: str) -> str:
    """Return a table without the rows and columns that were not measured."""
    measured = [column for column in columns if _medians(results, column)]
    if not measured:
        return ""
    rows = [[heading, *(column.title for column in measured)], ["---"] + ["---:"] * len(measured)]
    for system in SYSTEMS.values():
        cells = [_cell(results, column, system.name) for column in measured]
        if any(cells):
            rows.append([system.title, *cells])
    return _joined(rows)


def sustained_table(results: Results, engine: str) -> str:
    return table(results, sustained_columns(engine), f"On {ENGINES[engine]}")


def light_table(results: Results, engine: str, rate: int) -> str:
    return table(results, light_columns(engine, rate), f"{rate} tasks/s on {ENGINES[engine]}")


def short_tasks_table(results: Results) -> str:
    return table(results, SHORT_TASK_COLUMNS, "Tasks of 20 ms on PostgreSQL")


def fleet_table(results: Results, workloads: Sequence[str]) -> str:
    rows = [
        _fleet_row(results, system, workload, copies)
        for workload in workloads
        for system in SYSTEMS
        for copies in _fleet_sizes(results, system, workload)
    ]
    heading = ["Workload", "System", "Instances", *(title for title, *_ in FLEET_FIGURES)]
    return _joined([heading, ["---"] * 2 + ["---:"] * (len(heading) - 2), *rows]) if rows else ""


def arrivals_table(results: Results) -> str:
    """Return a table with the rate of a saturated fleet, and the wait in one that has free slots."""
    rows = []
    for workload in ARRIVALS:
        title, figure, decimals = (
            ("Wait (p50), ms", "wait_p50_ms", 0) if workload.fleet.load < 1 else ("Tasks/s", "rate", 1)
        )
        sizes = {copies: system for system in WITH_PEER for copies in _fleet_sizes(results, system, workload.name)}
        for copies, measured_system in sizes.items():
            arrivals = _figure(results, (measured_system, workload.name, f"arrival_rate_{copies}"), 0)
            column = Column(title, workload.name, f"{figure}_{copies}", decimals)
            cells = [_cell(results, column, system) for system in WITH_PEER]
            rows.append([workload.fleet.title, title, str(copies), arrivals, *cells])
    heading = ["Workload", "Measure", "Instances", "Arrivals/s", *(SYSTEMS[system].title for system in WITH_PEER)]
    return _joined([heading, ["---"] * 2 + ["---:"] * (len(heading) - 2), *rows]) if rows else ""


def cost_table(results: Results) -> str:
    """Return a table with a row for each figure, and a column for each system on each engine."""
    columns = [
        (f"{system.title} on {title}", system.name, f"cost-{engine}")
        for engine, title in ENGINES.items()
        for system in SYSTEMS.values()
        if results.samples(system.name, f"cost-{engine}", "total_cpu_ms")
    ]
    if not columns:
        return ""
    backlog = WORKLOADS["cost-mariadb"].scaled_tasks(results.scale)
    rows = [["Measure", *(heading for heading, _, _ in columns)], ["---"] + ["---:"] * len(columns)]
    for title, figure, decimals in COSTS:
        cells = [_cell(results, Column(title, workload, figure, decimals), system) for _, system, workload in columns]
        rows.append([title.format(backlog=backlog, tenfold=10 * backlog), *cells])
    return _joined(rows)


def celery_table(results: Results) -> str:
    """Return a table with a row for each figure, and a column for each broker."""
    systems = _celery_systems(results)
    if not systems:
        return ""
    rows = [["Measure", *(SYSTEMS[system].title for system in systems)], ["---"] + ["---:"] * len(systems)]
    for title, figure, decimals in CELERY_COSTS:
        column = Column(title, "celery-worker", figure, decimals)
        rows.append([title, *(_cell(results, column, system) for system in systems)])
    return _joined(rows)


def celery_cpu_table(results: Results, system: str) -> str:
    """Return a table that splits each CPU time by process."""
    rows = [[f"{SYSTEMS[system].title}: CPU, ms", *CELERY_PROCESSES.values()]]
    rows.append(["---"] + ["---:"] * len(CELERY_PROCESSES))
    for phase, title in CELERY_PHASES.items():
        medians = [results.median(system, "celery-worker", f"{phase}_{role}_cpu_ms") for role in CELERY_PROCESSES]
        rows.append([title.capitalize(), *("" if median is None else f"{median:z,.1f}" for median in medians)])
    return _joined(rows)


def chart_panels(results: Results) -> list[dict[str, Any]]:
    """Return the input of programs/chart.py: one panel, with one bar per system."""
    medians = _medians(results, CHARTED)
    bars = [[SYSTEMS[name].title, median, SYSTEMS[name].is_orbit] for name, median in medians.items()]
    return [{"title": f"{CHARTED.title}\nhigher is better", "decimals": CHARTED.decimals, "bars": bars}] if bars else []


def fleet_panels(results: Results) -> list[dict[str, Any]]:
    """Return the input of programs/chart.py: one panel, with one line per system."""
    lines = [
        [system.title, [[size, results.median(name, "fleet", f"rate_{size}")] for size in sizes], system.is_orbit]
        for name, system in SYSTEMS.items()
        if (sizes := _fleet_sizes(results, name, "fleet"))
    ]
    title = f"Tasks/s from a backlog\nin a simulation that is slowed {results.slowdown} times"
    return [{"title": title, "axis": "Instances, each with ten slots", "lines": lines}] if lines else []


def _fleet_sizes(results: Results, system: str, workload: str) -> list[int]:
    sizes = range(1, max(WORKLOADS[workload].fleet.copies) + 1)
    return [copies for copies in sizes if results.samples(system, workload, f"rate_{copies}")]


def _fleet_row(results: Results, system: str, workload: str, copies: int) -> list[str]:
    """A variant that dj_queue lacks is compared with its plain backlog, unless tasks also arrive meanwhile."""
    fleet = WORKLOADS[workload].fleet
    compared = workload if BASELINE in fleet.systems else "fleet"
    is_comparable = system != BASELINE and not (fleet.is_relayed or fleet.is_separate)
    row = [fleet.title, "Orbit Worker" if fleet.is_separate else SYSTEMS[system].title, str(copies)]
    for _, figure, decimals, has_ratio in FLEET_FIGURES:
        baseline = (BASELINE, compared, f"{figure}_{copies}") if has_ratio and is_comparable else None
        row.append(_figure(results, (system, workload, f"{figure}_{copies}"), decimals, baseline))
    return row


def _celery_systems(results: Results) -> list[str]:
    return [system for system in SYSTEMS if results.samples(system, "celery-worker", "memory_mib")]


def _medians(results: Results, column: Column) -> dict[str, float]:
    medians = {system: results.median(system, column.workload, column.figure) for system in SYSTEMS}
    return {system: median for system, median in medians.items() if median is not None}


def _section(title: str, note: str, tables: Sequence[str]) -> list[str]:
    return [f"### {title}", note, *tables] if any(tables) else []


def _joined(rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _cell(results: Results, column: Column, system: str) -> str:
    peer = "celery" if WORKLOADS[column.workload].kind == "celery" else BASELINE
    baseline = None if system == peer else (peer, column.workload, column.figure)
    return _figure(results, (system, column.workload, column.figure), column.decimals, baseline)


def _figure(results: Results, series: Series, decimals: int, baseline: Series | None = None) -> str:
    value = results.median(*series)
    if value is None:
        return ""
    text = f"{value:,.{decimals}f}"
    ratio = results.ratio(series, baseline) if baseline else None
    return text if ratio is None else f"{text} ({ratio:.2f}×)"
