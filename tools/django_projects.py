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

SERVER_VERSIONS = ("6.0", "6.1")  # `make test` covers Django 5.2.
# The tests that depend most on Django's ORM, schema editor and database backends.
DATABASE_TESTS = tuple(
    f"tests/tasks_app/test_{name}.py" for name in ("schema", "constraints", "json_fields", "transactions")
)
PAGE_TESTS = ("tests/admin/test_pages.py", "tests/orbit_project/test_page_headers.py")
SERVER_PARTS = [
    suite.Part(f"server on Django {django}", "not slow and not processes", engine, processes, paths, django=django)
    for django in SERVER_VERSIONS
    # On SQLite, starting parallel processes would take longer than the tests.
    for engine, processes, paths in (("sqlite", 0, DATABASE_TESTS), ("mysql", 2, (*DATABASE_TESTS, *PAGE_TESTS)))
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
        for django in SERVER_VERSIONS:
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
