"""Runs every example of the guides in one Django project with `NODE`. `project/checks.py` has the expectations.

The guides of the latest release run with its own expectations and the current code.
"""

import json
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from tests.guides.examples import Guide, pages_in
from tests.releases.deployment import LATEST, checkout_of
from tests.support.databases import private_database
from tests.support.fixtures import copy_schema
from tests.support.sdk.node_project import SECONDS, project_on
from tests.support.server import ROOT, free_port

# These lines start a program that uses neither Django nor Orbit. tests/system/test_webhook_receiver.py runs it.
NOT_RUN = ("export WEBHOOK_SECRET=", "python3 examples/webhook_receiver.py")


def start(project, stack, name, *arguments):
    started = project.start(name, *arguments)
    stack.callback(started.process.wait, SECONDS)
    stack.callback(started.process.terminate)
    return started


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.timeout(1800)
@pytest.mark.postgresql_only("is what most projects use")
@pytest.mark.parametrize("release", ["current", LATEST])
def test_every_example_does_what_its_guide_says(release, tmp_path, subtests):
    source = ROOT if release == "current" else checkout_of(release)
    pages = list(pages_in(source / "docs"))
    with ExitStack() as stack:
        url = stack.enter_context(private_database("guides"))
        copy_schema(url)
        project = project_on(url, tmp_path, stack)
        project.environ["DOCS_FOLDER"] = str(source / "docs")
        project.environ["STRICT_BIND"] = f"127.0.0.1:{free_port()}"
        (tmp_path / "settings.py").rename(tmp_path / "base_settings.py")
        shutil.copytree(source / "tests/guides/project", tmp_path, dirs_exist_ok=True)
        project.manage("migrate", "--run-syncdb")
        start(project, stack, "service", "orbit", "--concurrency", "1").wait_until_ready()
        strict = start(project, stack, "strict", "orbit", "--backend", "strict")
        start(project, stack, "app", "orbit_cli", "worker", "mail:app", "--max-tasks", "1000")
        strict.wait_until_ready()
        program = f"import checks; checks.main({pages})"
        shell = project.popen("manage.py", "shell", "-v0", "-c", program, stdout=subprocess.PIPE)

        for page in pages:
            error, not_run = json.loads(shell.stdout.readline())
            with subtests.test(page):
                assert not error, error
                assert [example for example in not_run if not example.startswith(NOT_RUN)] == []


@pytest.mark.smoke
def test_an_example_that_nothing_takes_is_reported():
    page = Guide(
        "```python\none()\n```\n```py\ntwo()\n```\n```sh\n# note\nls\npwd\n```\nRun `manage.py orbit_cli status`."
    )

    assert (page.code("one"), page.command("ls")) == ("one()\n", "ls")
    assert page.not_run == {"two()\n", "pwd", "manage.py orbit_cli status"}
