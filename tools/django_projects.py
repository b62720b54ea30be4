"""`make test-django`: tests whole Django projects, and part of the server, on each supported Django and database.

The projects' tests are the files `tests/**/project_*.py`, which `make test` does not collect. Nothing is skipped: a
missing PostgreSQL or Python is an error. It also runs the SDK's tests on the newest Python.
"""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from tests.support import project_environments
from tools import suite
from tools.steps import ROOT, StepFailed, Steps, run_main

# The tests that depend most on Django's ORM, schema editor and database backends.
DATABASE_TESTS = tuple(
    f"tests/tasks_app/{path}" for path in ("models", "wire/test_json_fields.py", "databases/test_transactions.py")
)
PAGE_TESTS = (
    "tests/admin/test_pages.py::TestEveryPage::test_every_list_and_every_row_opens",
    "tests/admin/test_pages.py::TestEveryPage::test_nothing_is_loaded_from_outside_and_no_script_is_inline",
    "tests/orbit_project/test_page_headers.py",
)
# Together, these use each of the server's other libraries.
LIBRARY_TESTS = (
    *(f"tests/orbit_project/serving/test_{name}.py" for name in ("http_doors", "websockets", "proxies")),
    "tests/orbit_project/serving/test_orbit_serve.py"
    "::test_pages_have_their_scripts_and_styles_without_a_command_that_collects_them",
    "tests/orbit_project/test_requirements.py",
    "tests/admin/test_second_factor.py",
    "tests/tasks_app/api/test_openapi.py",
    "--deselect=tests/tasks_app/api/test_openapi.py::test_the_document_is_openapi_3_1_and_valid",
    "tests/tasks_app/domain/plans/test_cron_syntax.py",
    "tests/tasks_app/domain/test_webhooks.py",
    "--deselect=tests/tasks_app/domain/test_webhooks.py::test_a_killed_node_loses_nothing",
    "tests/test_metrics.py",
    "tests/test_traces.py::test_submit_claim_and_run_are_one_trace",
)
# 5.2 has the oldest version of every library, and 6.1 the newest. Parallel processes would cost more than they save.
SERVER_PARTS = [
    suite.Part(f"server on Django {django}", "", engine, 0, paths, django=django)
    for django, engine, paths in (
        ("5.2", "mysql", (*DATABASE_TESTS, *PAGE_TESTS, *LIBRARY_TESTS)),
        ("6.0", "sqlite", (*DATABASE_TESTS, *PAGE_TESTS)),
        ("6.1", "sqlite", (*DATABASE_TESTS, *PAGE_TESTS, *LIBRARY_TESTS)),
        ("6.1", "mysql", DATABASE_TESTS),
    )
]
SDK_PART = suite.Part(
    f"SDK on Python {project_environments.NEWEST_PYTHON}", "not slow and not processes", "sqlite", 2, ("tests/sdk",)
)


def main() -> int:
    parser = argparse.ArgumentParser(description="Test on each supported Django; other arguments go to pytest.")
    parser.add_argument("--only", choices=("environments", "projects", "server", "sdk"), help="run only this part")
    options, arguments = parser.parse_known_args()
    suite.prepare()
    build_environments()
    if options.only == "environments":
        return 0
    files = tuple(str(path.relative_to(ROOT)) for path in sorted(ROOT.glob("tests/**/project_*.py")))
    tests = tuple(file for file in files if not file.startswith("tests/support/"))
    projects = suite.Part("Django projects", "", "mysql", 3, tests, ("worksteal",))
    sdk = replace(SDK_PART, python=project_environments.newest_python())
    parts = {"projects": [projects], "server": SERVER_PARTS, "sdk": [sdk], None: [projects, *SERVER_PARTS, sdk]}
    return suite.run(parts[options.only], arguments)


def build_environments() -> None:
    """Build the server's environments and the projects' at the same time. Raises StepFailed."""
    with ThreadPoolExecutor(1) as for_projects, ThreadPoolExecutor(1) as for_server:
        builds = {
            name: for_projects.submit(project_environments.python_of, name) for name in project_environments.names()
        }
        for django in project_environments.django_versions():
            builds[f"server-{django}"] = for_server.submit(project_environments.server_python, django)
        builds["newest Python"] = for_server.submit(project_environments.newest_python)
        steps = Steps("Orbit · preparing environments for the Django versions", len(builds))
        for name, build in builds.items():
            with steps.step(name):
                try:
                    build.result()
                except project_environments.EnvironmentUnavailable as reason:
                    raise StepFailed(str(reason), next_command="make test-django") from reason


if __name__ == "__main__":
    sys.exit(run_main(main))
