"""The arithmetic, the checks and the report of `make compare`."""

import json
import socket
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from bench.compare import network, project_measurement, publishing, report, rounds, servers
from bench.compare.deployment import Deployment
from bench.compare.processes import cpu_seconds, find_child, own_cpu_seconds, running
from bench.compare.programs.work import ACCOUNTS, RECORD
from bench.compare.records import MeasurementFailed, Start, verify, verify_balances, verify_no_repeats
from bench.compare.results import Result, Results
from bench.compare.systems import SYSTEMS
from bench.compare.usage import Usage
from bench.compare.workloads import WORKLOADS
from tests.support.server import ROOT


def results_with(rates: dict[str, list[float]]) -> Results:
    measured = [
        Result(number, system, "sustained-postgres", {"rate": [rate]})
        for system, rounds in rates.items()
        for number, rate in enumerate(rounds, 1)
    ]
    return Results("abc1234", "2 cores", 3, measured=measured)


def complete_results() -> Results:
    measured = [
        Result(1, system.name, workload.name, {"rate": [123.0], "total_cpu_ms": [4.0]})
        for system in SYSTEMS.values()
        for workload in WORKLOADS.values()
        if workload.applies_to(system)
    ]
    return Results("abc1234", "2 cores", 1, measured=measured)


@pytest.mark.parametrize(
    ("numbers", "message"),
    [([0, 1], "1 did not run"), ([0, 1, 1], "1 did not run, and there were 1 extra"), ([0, 1, 2, 3], "1 extra")],
)
def test_a_measurement_fails_unless_every_task_ran_once(numbers, message):
    with pytest.raises(MeasurementFailed, match=message):
        verify([Start(number, 0) for number in numbers], 3)


class SimulatedProject:
    """A project with its producer and its clock. It starts 150 tasks per second, and has run for two seconds."""

    def __init__(self, starts, results_per_second):
        self.starts, self.results_per_second, self.producers = starts, results_per_second, [self]
        self.send("saturate", "credit", 2, 300)

    def send(self, action, task, until, tasks_max):
        self.now = until
        self.starts.write_bytes(bytes(RECORD.size * min(round(150 * until), tasks_max)))

    def receive(self, action):
        pass

    def monotonic(self):
        return self.now

    def stored_results(self):
        return round(self.results_per_second * self.now)


def saturated_rates(project, monkeypatch):
    monkeypatch.setattr(project_measurement, "time", project)
    testbed = SimpleNamespace(deployment=lambda *_: project)
    system, workload = SYSTEMS["django-q2"], WORKLOADS["sustained-postgres"]
    return project_measurement.ProjectMeasurement(testbed, system, workload, scale=0.2).saturated_rates()


def test_the_sustained_rate_counts_stored_results_for_15_seconds_when_starts_run_ahead(tmp_path, monkeypatch):
    project = SimulatedProject(tmp_path / "starts", results_per_second=50)

    figures = saturated_rates(project, monkeypatch)

    assert figures["rate"] == [50]
    assert 50 < figures["start_rate"][0] < 100
    assert project.now >= 2 + 15


def test_a_measurement_fails_if_tasks_start_but_no_result_is_stored(tmp_path, monkeypatch):
    with pytest.raises(MeasurementFailed, match="no result was stored"):
        saturated_rates(SimulatedProject(tmp_path / "starts", results_per_second=0), monkeypatch)


@pytest.mark.parametrize("balance", [0, 4], ids=["lost", "repeated"])
def test_a_measurement_fails_unless_every_update_was_committed_once(balance):
    correct = dict.fromkeys(range(1, ACCOUNTS + 1), 0) | {1: ACCOUNTS + 2, 2: 2}
    verify_balances(correct, [0, 1, ACCOUNTS])

    with pytest.raises(MeasurementFailed, match="wrong in 1 of"):
        verify_balances(correct | {2: balance}, [0, 1, ACCOUNTS])


def test_cpu_time_includes_a_child_of_any_thread_even_after_its_exit(tmp_path):
    child = "import time\nwhile time.process_time() < 0.4: pass\nprint([0, 0], flush=True); input()"
    parent = (
        "import subprocess, sys, threading\n"
        f"thread = threading.Thread(target=subprocess.run, args=[[sys.executable, '-c', {child!r}, 'node']])\n"
        "thread.start(); thread.join(); print([0, 0], flush=True); input()"
    )
    with running([sys.executable, "-c", parent], tmp_path / "log", piped=True) as program:
        program.receive("start")
        of_child = cpu_seconds(find_child(program.process.pid, "node"))
        while_alive = cpu_seconds(program.process.pid)
        program.call("exit")

        assert min(of_child, while_alive, cpu_seconds(program.process.pid)) > 0.3
        assert cpu_seconds(program.process.pid) - own_cpu_seconds(program.process.pid) > 0.3


def test_celery_on_orbit_and_on_redis_run_the_same_workloads_except_for_the_fleet():
    on_orbit, on_redis = (
        {name for name, workload in WORKLOADS.items() if workload.applies_to(SYSTEMS[system])}
        for system in ("orbit-celery", "celery")
    )

    assert on_orbit == on_redis | {"fleet-celery"}
    assert on_redis > {"sustained-mariadb", "sustained-postgres"}


def test_the_celery_worker_runs_in_one_environment_on_both_brokers():
    turns = rounds.turns(list(SYSTEMS.values()), [WORKLOADS["celery-worker"]])

    needs = {system.name: (workload.environment, workload.servers_of(system)) for system, workload in turns}

    assert needs == {"orbit-celery": ("large", ["postgres"]), "celery": ("large", ["postgres", "redis"])}


def test_the_celery_worker_is_compared_with_redis_and_its_cpu_time_is_split_by_process():
    on_orbit = {"memory_mib": [400], "burst_no_query_statements": [14], "first_node_cpu_ms": [70]}
    on_redis = {"memory_mib": [500], "burst_no_query_statements": [0], "first_redis_cpu_ms": [10]}
    measured = [Result(1, "orbit-celery", "celery-worker", on_orbit), Result(1, "celery", "celery-worker", on_redis)]

    text = report.markdown(Results("abc1234", "2 cores", 1, measured=measured))

    assert "| Memory of the whole command (PSS), MiB | 400 (0.80×) | 500 |" in text
    assert "| Statements for a task without a query, in a burst | 14.0 | 0.0 |" in text
    assert "| The first ten tasks together |  |  |  | 70.0 |  |  |" in text
    assert "| The first ten tasks together |  |  |  |  |  | 10.0 |" in text


def test_a_round_runs_each_system_on_the_engines_that_it_supports():
    turns = rounds.turns([SYSTEMS["orbit-django-atomic"], SYSTEMS["dbos"]], list(WORKLOADS.values()))

    assert [(system.name, workload.name) for system, workload in turns] == [
        ("orbit-django-atomic", "sustained-mariadb"),
        ("orbit-django-atomic", "sustained-postgres"),
        ("dbos", "sustained-postgres"),
    ]


@pytest.mark.smoke
def test_sustained_figures_are_compared_with_dj_queue_on_the_same_engine():
    measured = [
        Result(1, system, f"sustained-{engine}", {"rate": [rate], "wait_p99_ms": [wait]})
        for system, engine, rate, wait in [
            ("orbit-django", "postgres", 300, 10),
            ("dj_queue", "postgres", 100, 20),
            ("dbos", "postgres", 200, 40),
            ("dj_queue", "mariadb", 900, 1),
        ]
    ]

    table = report.sustained_table(Results("abc1234", "2 cores", 1, measured=measured), "postgres")

    assert table.splitlines()[2:] == [
        "| Orbit Django | 300 (3.00×) | 10 (0.50×) |",
        "| dj_queue | 100 | 20 |",
        "| DBOS | 200 (2.00×) | 40 (2.00×) |",
    ]


def test_the_cost_table_names_the_backlog_that_was_measured():
    measured = [
        Result(1, system, "cost-postgres", {"total_cpu_ms": [9], "tenfold_backlog_total_cpu_ms": [cpu_ms]})
        for system, cpu_ms in [("orbit-django", 3), ("dj_queue", 6)]
    ]

    table = report.cost_table(Results("abc1234", "2 cores", 1, scale=2, measured=measured))

    assert "| CPU per task in a backlog of 20,000, ms | 3.0 (0.50×) | 6.0 |" in table


def test_the_report_has_a_note_on_pgqueuer_only_if_it_was_measured():
    assert "pgqueuer stores no results" in report.markdown(complete_results())
    assert "pgqueuer" not in report.markdown(results_with({"dj_queue": [400]}))


def test_the_cost_of_a_task_leaves_out_what_the_idle_system_uses():
    idle, loaded = Usage(10, {"statements": 1000}), Usage(16, {"statements": 1600 + 45 * 57})

    assert loaded.per_task(45, idle) == {"statements": [57]}


def test_each_light_load_has_a_table_with_ratios_to_dj_queue():
    measured = [
        Result(1, "orbit-django", "light-postgres", {"statements_at_3": [57], "wait_p50_ms_at_30": [110]}),
        Result(1, "dj_queue", "light-postgres", {"statements_at_3": [19], "wait_p50_ms_at_30": [22]}),
    ]

    text = report.markdown(Results("abc1234", "2 cores", 1, measured=measured))

    at_3, at_30 = text.split("| 30 tasks/s on PostgreSQL |")
    assert "| Orbit Django | 57.0 (3.00×) |" in at_3
    assert "| Orbit Django | 110 (5.00×) |" in at_30


def test_a_light_load_also_reports_idle_statements_and_the_commits_of_a_backlog():
    measured = [Result(1, "orbit-django", "light-postgres", {"idle_statements": [25], "drain_writing_commits": [1.35]})]

    assert "| Orbit Django | 25 | 1.35 |" in report.markdown(Results("abc1234", "2 cores", 1, measured=measured))


def fleet_results() -> Results:
    measured = [
        Result(1, "orbit-django", "fleet", {"rate_1": [9], "rate_8": [40], "total_cpu_ms_8": [12]}),
        Result(1, "dj_queue", "fleet", {"rate_2": [20], "rate_8": [80], "total_cpu_ms_8": [4]}),
        Result(1, "orbit-django", "fleet-keys", {"rate_8": [20], "lock_wait_ms_8": [130]}),
        Result(1, "orbit-django", "fleet-mariadb", {"rate_8": [30]}),
        Result(1, "orbit-django", "fleet-relay", {"rate_2": [200]}),
    ]
    return Results("abc1234", "2 cores", 1, measured=measured)


@pytest.mark.parametrize(
    "row",
    [
        "| 30 task functions | Orbit Django | 8 | 40.0 (0.50×) | 12.0 (3.00×) |",
        "| 30 task functions | Orbit Django | 1 | 9.0 |",
        "| 100 fairness keys | Orbit Django | 8 | 20.0 (0.25×) |  | 130.0 |",
        "| MariaDB | Orbit Django | 8 | 30.0 |",
        "| Relaying the outbox | Orbit Django | 2 | 200.0 |",
    ],
)
def test_a_fleet_is_compared_only_with_as_many_instances_of_dj_queue_on_the_same_engine(row):
    assert row in report.markdown(fleet_results())


def test_a_stream_is_reported_by_its_rate_with_keys_and_by_its_wait_at_half_load():
    measured = [
        Result(1, system, workload, {"rate_8": [rate], "arrival_rate_8": [arrivals], "wait_p50_ms_8": [wait]})
        for system, rate, wait in (("orbit-django", 30, 250), ("dj_queue", 40, 100))
        for workload, arrivals in (("arrivals-keys", 80), ("arrivals-wait", 40))
    ]

    tables = report.markdown(Results("abc1234", "2 cores", 1, measured=measured))

    assert "| 100 fairness keys | Tasks/s | 8 | 80 | 30.0 (0.75×) | 40.0 |" in tables
    assert "| 30 task functions | Wait (p50), ms | 8 | 40 | 250 (2.50×) | 100 |" in tables


def test_the_fleet_chart_has_each_systems_rates_by_instances():
    [panel] = report.fleet_panels(fleet_results())

    assert panel["lines"] == [["Orbit Django", [[1, 9], [8, 40]], True], ["dj_queue", [[2, 20], [8, 80]], False]]


def test_an_unfinished_backlog_may_have_gaps_but_no_repeats():
    verify_no_repeats([Start(number, 0) for number in (0, 5)])

    with pytest.raises(MeasurementFailed, match="1 extra"):
        verify_no_repeats([Start(number, 0) for number in (0, 5, 5)])


def test_the_proxy_holds_a_commit_without_holding_other_requests(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as database,
        servers.delay_proxy(database.getsockname()[1], tmp_path / "log", 0, 600_000) as (port, _),
        database.accept()[0],  # the check that the proxy has started
        socket.create_connection(("127.0.0.1", port)) as writer,
        database.accept()[0] as from_writer,
        socket.create_connection(("127.0.0.1", port)) as reader,
        database.accept()[0] as from_reader,
    ):
        from_reader.settimeout(30)
        writer.sendall(b"\x03commit")
        reader.sendall(b"\x03SELECT 1")

        assert from_reader.recv(100) == b"\x03SELECT 1"
        with pytest.raises(BlockingIOError):
            from_writer.recv(100, socket.MSG_DONTWAIT)


def test_producers_and_workers_have_their_own_ports_only_while_on_separate_machines(tmp_path, monkeypatch):
    def running_on_port(command, log, environ, **options):
        return nullcontext(Mock(port=int(environ["COMPARE_PORT"])))

    monkeypatch.setattr("bench.compare.deployment.running", running_on_port)
    (tmp_path / "empty").touch()
    environ = dict.fromkeys(["COMPARE_RECORDS", "COMPARE_DUE_TIMES"], str(tmp_path / "empty"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        database = SimpleNamespace(port=server.getsockname()[1])
        project = Deployment(SYSTEMS["orbit-django"].setup, database, sys.executable, environ, tmp_path / "log")

        with network.on_separate_machines(project), project.worker("work") as worker:
            assert len({worker.port, project.producers[0].port, database.port}) == 3
        with project.worker("work") as worker:
            assert worker.port == project.producers[0].port == database.port


def test_a_run_knows_which_rounds_it_lacks():
    results = results_with({"dj_queue": [400, 390, 410]})
    results.measured.pop(1)

    assert results.missing_rounds("dj_queue", WORKLOADS["sustained-postgres"]) == {2}
    assert results.missing_rounds("dj_queue", WORKLOADS["cost-mariadb"]) == {1}


def test_the_table_has_medians_of_the_figures_and_of_each_rounds_ratio():
    results = results_with({"orbit-django": [100, 450, 440], "dj_queue": [400, 390, 900]})

    assert report.sustained_table(results, "postgres").splitlines() == [
        "| On PostgreSQL | Sustained tasks/s |",
        "| --- | ---: |",
        "| Orbit Django | 440 (0.49×) |",
        "| dj_queue | 400 |",
    ]


def test_a_ratio_leaves_out_a_round_that_the_peer_lacks():
    results = results_with({"orbit-django": [900, 100], "dj_queue": [1000, 200]})
    results.measured.pop(2)

    assert "| Orbit Django | 500 (0.50×) |" in report.sustained_table(results, "postgres")


def test_stored_results_report_what_was_skipped_and_what_failed(tmp_path):
    results = results_with({"orbit-django": [440]})
    results.skipped["celery"] = "Redis is not installed"
    results.failures.append("Round 2, orbit-django, sustained-postgres: 3 did not run")
    results.save(tmp_path / "results.json")

    text = report.markdown(Results.load(tmp_path / "results.json"))

    assert "| Orbit Django | 440 |" in text
    assert "Skipped celery: Redis is not installed" in text
    assert "Failed: Round 2, orbit-django, sustained-postgres: 3 did not run" in text


def test_results_of_another_commit_are_loaded_without_unknown_keys_and_workloads(tmp_path):
    path, results = tmp_path / "results.json", results_with({"dj_queue": [400]})
    results.save(path)
    stored = json.loads(path.read_text()) | {"unknown_key": 1}
    stored["measured"].append({"round": 1, "system": "unknown", "workload": "unknown", "figures": {}})
    path.write_text(json.dumps(stored))

    assert Results.load(path) == results


def test_publishing_replaces_only_the_figures_of_the_page():
    page = (ROOT / "docs" / "performance.md").read_text()

    updated = publishing.published(page, complete_results())

    assert updated.count("Commit abc1234, one round.") == len(publishing.PARTS)
    for table in (report.sustained_table(complete_results(), "postgres"), report.cost_table(complete_results())):
        assert table and table in updated
    assert publishing.MARKED_PART.sub("", updated) == publishing.MARKED_PART.sub("", page)


def test_publishing_keeps_the_tables_that_a_run_did_not_measure():
    cost, light = (f"<!-- make compare: {name} -->\nEarlier {name}\n<!-- end -->\n" for name in ("cost", "light"))
    measured = [
        Result(1, "orbit-django", "light-postgres", {"statements_at_3": [75]}),
        Result(1, "dj_queue", "light-postgres", {"statements_at_3": [30]}),
    ]

    updated = publishing.published(cost + light, Results("abc1234", "2 cores", 3, measured=measured))

    assert updated.startswith(cost) and "Earlier light" not in updated
    assert "| Orbit Django | 75.0 (2.50×) |\n| dj_queue | 30.0 |\n\nCommit abc1234, one round." in updated


def test_an_incomplete_table_is_not_published():
    results = complete_results()
    results.measured = [result for result in results.measured if result.system != "dbos"]

    with pytest.raises(ValueError, match=r"missing for dbos \(sustained-postgres\)$"):
        publishing.published("", results)
