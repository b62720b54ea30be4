"""Which tests the suite runs where, and what its summary says."""

import subprocess
import sys

import pytest

from tests.support.project_environments import DJANGO_VERSIONS, PINNED_DJANGO
from tests.support.selection import (
    IN_CI,
    IN_CI_ON_EACH_ENGINE,
    WHOLE_SUITE,
    areas_without_quick_test,
    engines_of,
    is_in_ci,
)
from tools.steps import ROOT
from tools.suite import parts, reruns, runner
from tools.suite.__main__ import argument_parser, choose
from tools.suite.runner import can_start
from tools.suite.summary import Result, summarize
from tools.suite.wheels import Installation

MATRIX = [part for group in parts.DJANGO_MATRIX.values() for part in group]
SAMPLE = """
import pytest
def test_good(): pass
def test_left_out(): pytest.skip("a reason")
class TestGroup:
    def test_bad(self): assert False
"""


@pytest.mark.parametrize(
    ("folder", "markers", "engines"),
    [
        ("tasks_app/rules", "", "sqlite"),
        ("tasks_app/domain", "database", "mysql postgresql sqlite"),
        ("tasks_app/admin", "database", "postgresql"),
        ("tasks_app/admin", "database each_engine", "mysql postgresql sqlite"),
        ("tasks_app/admin", "database each_engine mariadb_only", "mysql"),
        ("workers_app", "processes", "postgresql"),
        ("workers_app", "processes server_only", "mysql postgresql"),
    ],
)
def test_postgresql_is_the_main_engine(folder, markers, engines):
    assert sorted(engines_of(f"tests/{folder}/test_a.py::test_b", set(markers.split()))) == engines.split()


def test_the_full_suite_has_the_old_releases_and_the_django_matrix():
    assert choose(*argument_parser().parse_known_args(["--all"])) == [*parts.WHOLE, *parts.ON_MYSQL, *MATRIX]


def test_fault_runs_wait_for_the_other_parts():
    first, second = (part for part in parts.WHOLE if part.is_serial)

    assert not can_start(first, [parts.IN_A_BROWSER])
    assert not can_start(second, [first])
    assert can_start(first, [])


def test_the_full_suite_runs_the_main_workflow_on_each_django():
    chosen = choose(*argument_parser().parse_known_args(["--all"]))

    assert {part.django or PINNED_DJANGO for part in chosen} == set(DJANGO_VERSIONS)
    assert any(part.has_wheels and part.paths == parts.WORKFLOW_TESTS for part in chosen)


@pytest.mark.parametrize(
    ("folder", "markers", "engines"),
    [
        ("system/faults", "processes each_engine slow", ""),
        ("system/faults", "processes each_engine slow smoke", "postgresql"),
        ("system/faults", "processes each_engine", "postgresql"),
        ("system/faults", "processes main_job", "mysql postgresql sqlite"),
        ("system/faults", "processes main_job slow", "postgresql"),
        ("releases", "processes each_engine slow", ""),
        ("releases", "processes old_release", ""),
        ("releases", "processes beyond_ci", ""),
        ("tasks_app/domain", "database", "postgresql"),
        ("tasks_app/admin", "database", ""),
        ("tasks_app/admin", "", "sqlite"),
        ("tasks_app/domain", "database slow", ""),
        ("system/faults", "processes mariadb_only", "mysql"),
        ("system/faults", "processes sqlite_only", "sqlite"),
        ("system/browser", "browser", ""),
        ("system/browser", "browser slow smoke", "postgresql"),
        ("sdk", "", "sqlite"),
    ],
)
def test_ci_runs_a_test_on_these_engines(folder, markers, engines):
    test = f"tests/{folder}/test_a.py::test_b", set(markers.split())

    assert sorted(engine for engine in engines_of(*test) if is_in_ci(*test, engine)) == engines.split()


def test_the_tests_that_ci_repeats_by_name_exist(pytestconfig):
    if WHOLE_SUITE not in pytestconfig.stash:
        pytest.skip("needs the whole suite to be collected")
    tests = pytestconfig.stash[WHOLE_SUITE]

    named = (*IN_CI, *IN_CI_ON_EACH_ENGINE)
    assert [name for name in named if not any(test.startswith(name) for test in tests)] == []


@pytest.mark.smoke
def test_every_feature_area_has_a_test_in_the_quick_suite(pytestconfig):
    if WHOLE_SUITE not in pytestconfig.stash:
        pytest.skip("needs the whole suite to be collected")

    assert areas_without_quick_test(pytestconfig.stash[WHOLE_SUITE]) == [], "mark each area's main test as `smoke`"


def test_an_area_needs_a_marked_test_that_really_runs():
    tests = {
        "tests/marked/test_a.py::test_b[c/d]": {"smoke"},
        "tests/unmarked/test_a.py::test_b": set(),
        "tests/serial/test_a.py::test_b": {"smoke", "serial"},
    }

    assert areas_without_quick_test(tests) == ["tests/serial", "tests/unmarked"]


def test_the_summary_names_failures_and_only_counts_skips(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junit-xml=report.xml"]
    result = Result("sample", subprocess.run(command, cwd=tmp_path, env={}, check=False).returncode, 3)
    result.read_report(tmp_path / "report.xml")

    assert summarize([result], 3).splitlines()[-2:] == [
        "FAILED in sample: test_sample.py: test_bad",
        "1 passed, 1 failed, 1 skipped",
    ]


def test_an_interrupted_part_fails_with_the_count_of_its_finished_tests(tmp_path):
    (tmp_path / "test_sample.py").write_text("def test_first(): pass\ndef test_second(): raise KeyboardInterrupt\n")
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junit-xml=report.xml"]
    result = Result("sample", subprocess.run(command, cwd=tmp_path, env={}, check=False).returncode, 3)

    result.read_report(tmp_path / "report.xml")

    assert result.has_failed
    assert result.counts == {"passed": 1}


FAILS_AT_FIRST = """
def test_it():
    with open("runs", "a") as runs:
        runs.write(".")
        assert runs.tell() > {failures}
"""
USES_CPU_IN_A_CHILD = """
import subprocess, sys
def test_it():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.3: pass"], check=True)
"""


@pytest.fixture
def run_file(tmp_path, monkeypatch):
    environ = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin,tests.support.cpu_time"}
    monkeypatch.setattr(runner, "LOGS", tmp_path)
    monkeypatch.setattr(runner, "start_engine", lambda *_: {**environ, "PYTHONPATH": str(ROOT)})
    monkeypatch.setattr(runner, "installation_for", lambda _: Installation(sys.executable, tmp_path))

    def run(name, source):
        (tmp_path / name).write_text(source)
        [result] = runner.run([parts.Part("sample", parts.SQLITE, "")], [])
        return result

    return run


@pytest.mark.parametrize(
    ("failures", "second", "counts"), [(1, "passed", "1 passed, 0 failed"), (2, "FAILED", "0 passed, 1 failed")]
)
def test_a_failed_file_runs_once_more_and_both_results_are_printed(run_file, failures, second, counts):
    result = run_file("test_defaults.py", FAILS_AT_FIRST.format(failures=failures))

    assert result.has_failed == (second == "FAILED")
    assert summarize([result], 3).splitlines()[-3:] == [
        "FAILED in sample (sqlite): test_defaults.py: test_it",
        f"  Run again alone, test_defaults.py {second}.",
        f"{counts}, 0 skipped",
    ]


@pytest.mark.parametrize(
    "test", ["faults/test_a.py test_b", "test_crashes.py test_b", "test_a_model.py test_b", "test_a.py test_a_killed_b"]
)
def test_a_search_for_rare_races_is_never_rerun(test):
    file, name = test.split()
    result = Result("sample", 1, 3, failures={file: [name], "test_other.py": ["test_b"]})
    result.reruns["test_other.py"] = Result("again", 0, 1)

    assert reruns.files_to_rerun(result) == ["test_other.py"]
    assert result.has_failed


def test_the_cpu_time_of_a_file_includes_its_processes(run_file):
    assert run_file("test_busy.py", USES_CPU_IN_A_CHILD).cpu_seconds["test_busy.py"] > 0.25


def test_a_version_of_mysql_takes_the_place_of_mariadb():
    chosen = choose(*argument_parser().parse_known_args(["--mysql", "8.4.2", "tests/workers_app"]))

    assert {part.server for part in chosen} == {("mysql", "8.4.2")}
    assert ("mysql", "8.0.19") in {part.server for part in parts.CI}
