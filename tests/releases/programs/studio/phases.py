"""`python -m studio.phases PHASE...`: an old web process, which upgrades Orbit beside an old worker and uses it."""

import subprocess
import sys
from pathlib import Path

from bank.phases import SECONDS  # This import sets Django up.
from bank.tasks import credit
from celery.exceptions import TimeLimitExceeded
from django.conf import settings

from orbit_sdk.shared.version import VERSION
from studio import late_imports, tasks

NOT_IN_WEB = ["ProjectTasks", "CeleryTasks"]  # Only commands import these, when they start.
if VERSION == "1.7.0":
    NOT_IN_WEB.append("revocations")  # Its web processes need their restart before a first revoke() or purge().
    NOT_IN_WEB.append("configuration_errors")  # System checks run when a command starts.


def value_of(result):
    assert result.wait(timeout=SECONDS).status == "SUCCESSFUL", result.errors
    return result.return_value


def check_service():
    assert value_of(credit.enqueue("served")) == "served"


def upgrade():
    Path("installed").rename("previous")
    Path("next").rename("installed")
    subprocess.run([sys.executable, "-m", "django", "migrate", "--verbosity=0"], check=True)


def check_imports():
    failures = {"web": late_imports.failures(NOT_IN_WEB), "worker": value_of(tasks.import_in_worker.enqueue())}
    if settings.CELERY_WORKER_POOL_START_METHOD == "fork":
        failures["child"] = tasks.import_in_child.delay().get(timeout=SECONDS)
    assert not any(failures.values()), failures


def check_django_tasks():
    assert value_of(tasks.render.enqueue("plain")) == "plain"
    assert value_of(tasks.render_atomically.enqueue("atomic")) == "atomic"
    assert value_of(tasks.use_results.enqueue()) == "from a task"
    [error] = tasks.refuse.enqueue("secret").wait(timeout=SECONDS).errors
    assert error.exception_class is ValueError, error


def check_celery_tasks():
    assert (tasks.double.s(1) | tasks.double.s()).delay().get(timeout=SECONDS) == 4
    assert tasks.use_control.delay().get(timeout=SECONDS) == 1
    error = tasks.overrun.delay().get(timeout=SECONDS, propagate=False)
    assert isinstance(error, TimeLimitExceeded), error


if __name__ == "__main__":
    for phase in sys.argv[1:]:
        globals()[phase]()
