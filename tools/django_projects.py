"""`make test-django`: runs whole Django projects against a real node, on each supported Django and database.

The tests are the files `tests/**/project_*.py`, which `make test` does not collect. Nothing is skipped: a missing
PostgreSQL or Python 3.12 is an error.
"""

import sys

from tests.support import postgres, project_environments
from tools import suite
from tools.steps import ROOT, StepFailed, Steps, run_main


def main() -> int:
    if postgres.find_programs() is None:
        raise StepFailed("PostgreSQL is not installed", next_command="apt-get install postgresql")
    suite.prepare()
    names = project_environments.names()
    steps = Steps("Orbit · preparing environments for the Django projects", len(names))
    for name in names:
        with steps.step(name):
            try:
                project_environments.python_of(name)
            except project_environments.EnvironmentUnavailable as reason:
                raise StepFailed(str(reason), next_command="make test-django") from reason
    files = tuple(str(path.relative_to(ROOT)) for path in sorted(ROOT.glob("tests/**/project_*.py")))
    tests = tuple(file for file in files if not file.startswith("tests/support/"))
    return suite.run([suite.Part("Django projects", "", "mysql", 3, tests, ("worksteal",))], sys.argv[1:])


if __name__ == "__main__":
    sys.exit(run_main(main))
