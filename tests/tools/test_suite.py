"""Which tests the suite runs where, and what its summary says."""

import subprocess
import sys

import pytest

from tests.support.project_environments import django_versions
from tests.support.selection import REPEATED_IN_CI, WHOLE_SUITE, areas_without_quick_test, engines_of, is_slow_repeat
from tools.suite import parts
from tools.suite.__main__ import argument_parser, choose
from tools.suite.runner import can_start
from tools.suite.summary import Result, summarize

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
        ("admin", "database", "postgresql"),
        ("admin", "database each_engine", "mysql postgresql sqlite"),
        ("admin", "database each_engine mariadb_only", "mysql"),
        ("workers_app", "processes", "postgresql"),
        ("workers_app", "processes server_only", "mysql postgresql"),
    ],
)
def test_postgresql_is_the_main_engine(folder, markers, engines):
    assert sorted(engines_of(f"tests/{folder}/test_a.py::test_b", set(markers.split()))) == engines.split()


def test_the_full_suite_has_the_old_releases_and_the_django_matrix():
    assert choose(*argument_parser().parse_known_args(["--all"])) == [*parts.WHOLE, *MATRIX]


def test_fault_runs_wait_for_the_other_parts():
    first, second = (part for part in parts.WHOLE if part.is_serial)

    assert not can_start(first, [parts.IN_A_BROWSER])
    assert not can_start(second, [first])
    assert can_start(first, [])


def test_ci_runs_the_main_workflow_on_each_django():
    chosen = choose(*argument_parser().parse_known_args(["--all", "--rest"]))

    *pinned, _newest = django_versions()  # The wheels are installed with the newest.
    assert {part.django or "5.2" for part in chosen} == set(pinned)
    assert any(part.has_wheels and part.paths == parts.WORKFLOW_TESTS for part in chosen)


@pytest.mark.parametrize(
    ("folder", "markers", "engines"),
    [
        ("faults", "processes each_engine slow", "postgresql"),
        ("sdk", "database server_only slow", "postgresql"),
        ("faults", "processes each_engine", "mysql postgresql sqlite"),
        ("releases", "processes each_engine slow", "mysql postgresql sqlite"),
        ("tasks_app/domain", "database slow", "mysql postgresql sqlite"),
        ("faults", "processes mariadb_only slow", "mysql"),
        ("faults", "processes sqlite_only slow", "sqlite"),
        ("sdk", "slow", "sqlite"),
    ],
)
def test_ci_leaves_out_only_repeats_of_slow_process_tests(folder, markers, engines):
    test = f"tests/{folder}/test_a.py::test_b", set(markers.split())

    assert sorted(engine for engine in engines_of(*test) if not is_slow_repeat(*test, engine)) == engines.split()


def test_the_tests_that_ci_repeats_by_name_exist(pytestconfig):
    if WHOLE_SUITE not in pytestconfig.stash:
        pytest.skip("needs the whole suite to be collected")
    tests = pytestconfig.stash[WHOLE_SUITE]

    assert [name for name in REPEATED_IN_CI if not any(test.startswith(name) for test in tests)] == []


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
