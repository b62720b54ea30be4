"""The arithmetic, the checks and the report of `make compare`."""

import heapq

import pytest

from bench.compare import report
from bench.compare.programs.work import relative_length
from bench.compare.records import MeasurementFailed, Start, tasks_per_second, verify
from bench.compare.results import Result, Results
from bench.compare.systems import SYSTEMS
from bench.compare.workloads import WORKLOADS
from tests.support.server import ROOT


def simulated_starts(tasks: int, mean_seconds: float, gap_seconds: float) -> list[Start]:
    """Run the tasks on ten slots, each of which is idle for the gap between two tasks."""
    free_at, starts = [0.0] * 10, []
    for number in range(tasks):
        start = Start(number, heapq.heappop(free_at), mean_seconds * relative_length(number))
        heapq.heappush(free_at, start.at + start.seconds + gap_seconds)
        starts.append(start)
    return starts


def results_with(rates: dict[str, list[float]]) -> Results:
    measured = [
        Result(number, system, "20ms", {"rate": [rate]})
        for system, rounds in rates.items()
        for number, rate in enumerate(rounds, 1)
    ]
    return Results("abc1234", "2 cores", 3, measured=measured)


def complete_results() -> Results:
    measured = [
        Result(1, system.name, workload.name, {"rate": [123.0]})
        for system in SYSTEMS.values()
        for workload in WORKLOADS.values()
        if workload.applies_to(system)
    ]
    return Results("abc1234", "2 cores", 1, measured=measured)


@pytest.mark.parametrize(("gap_seconds", "rate"), [(0, 100), (0.004, 96.15), (0.025, 80)])
def test_a_short_measurement_gives_the_rate_that_the_slots_sustain(gap_seconds, rate):
    starts = simulated_starts(250, 0.1, gap_seconds)

    assert tasks_per_second(starts, 0.1) == pytest.approx(rate, rel=0.005)


def test_the_rate_of_empty_tasks_is_taken_from_the_first_start_to_the_last():
    assert tasks_per_second([Start(1, 7.5, 0), Start(0, 7.0, 0), Start(2, 7.25, 0)], 0) == 4


@pytest.mark.parametrize(
    ("numbers", "message"),
    [([0, 1], "1 did not run"), ([0, 1, 1], "1 did not run, and there were 1 extra"), ([0, 1, 2, 3], "1 extra")],
)
def test_a_measurement_fails_unless_every_task_ran_once(numbers, message):
    with pytest.raises(MeasurementFailed, match=message):
        verify([Start(number, 0, 0) for number in numbers], 3)


def test_the_table_has_medians_and_ratios_of_what_was_measured():
    results = results_with({"orbit-worker": [100, 450, 440], "dj_queue": [400, 390, 900]})

    assert report.table(results, report.EXECUTION).splitlines() == [
        "| System | 20 ms tasks/s |",
        "| --- | ---: |",
        "| Orbit Worker | 440 (1.10×) |",
        "| dj_queue | 400 |",
    ]


def test_stored_results_report_what_was_skipped_and_what_failed(tmp_path):
    results = results_with({"orbit-worker": [440]})
    results.skipped["celery"] = "Redis is not installed"
    results.failures.append("Round 2, orbit-worker, 20ms: 3 did not run")
    results.save(tmp_path / "results.json")

    text = report.markdown(Results.load(tmp_path / "results.json"))

    assert "| Orbit Worker | 440 |" in text
    assert "Skipped celery: Redis is not installed" in text
    assert "Failed: Round 2, orbit-worker, 20ms: 3 did not run" in text


def test_publishing_replaces_only_the_figures_of_the_page():
    page = (ROOT / "docs" / "performance.md").read_text()

    updated = report.published(page, complete_results())

    assert report.markdown(complete_results()) in updated
    assert report.PUBLISHED_PART.sub("", updated) == report.PUBLISHED_PART.sub("", page)


def test_an_incomplete_run_is_not_published():
    results = complete_results()
    results.measured.pop(0)

    with pytest.raises(ValueError, match=r"missing for orbit-worker \(20ms\)$"):
        report.published("", results)
