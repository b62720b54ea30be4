"""The guides to the SDK, the command line and the move from Celery: what stands there runs and prints what it says."""

import re
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.sdk.shell import ORBIT, Shell
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT

DOCS = ROOT / "docs"
BEFORE, AFTER = (ROOT / "examples/from_celery" / name for name in ("before.py", "after.py"))
PRODUCTION_OPTIONS = ['"OPTIONS": {"URL": "https://orbit.example", "CREDENTIALS_FILE": "/etc/shop/orbit.json"}']


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)


@pytest.fixture
def shell(orbit_server: RunningOrbit, tmp_path: Path) -> Shell:
    return Shell.in_new_namespace(tmp_path, orbit_server, "email", "work")


def test_the_guide_to_the_sdk_runs_from_top_to_bottom(shell: Shell) -> None:
    """All its blocks are one program."""
    shell.python(shell.write("guide.py", "\n".join(blocks("start/python.md", "python"))))


def test_the_first_program_of_the_guide_to_steps_runs_as_it_stands(shell: Shell) -> None:
    lines = shell.python(shell.write("order.py", blocks("guides/steps.md", "python")[0])).splitlines()

    expected = ["charged for order 4711", "mailed that payment-4711 came in", "{'charge': 'payment-4711'}"]
    assert [line for line in lines if line in expected] == expected


def normal(text: str) -> list[str]:
    """The lines, with placeholders for what differs between machines and runs."""
    for pattern, word in (
        (r"127\.0\.0\.1:\d+", "ADDRESS"),
        (r"\b[0-9a-f]{32}\b", "ID"),
        (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ", "TIME"),
        (r"\b\d+\.\d s\b", "SECONDS"),
        (r"\d+ s from", "SECONDS from"),
        (r"\d+\.\d+\.\d+, orbit-sdk [\d.]+", "VERSIONS"),
        (r"; may .*", "; may ACTIONS"),
        (r"worker \S+-\d+:", "worker NAME:"),
        (r"node \S+/ADDRESS", "node NODE"),
    ):
        text = re.sub(pattern, word, text)
    return [" ".join(line.split()) for line in text.splitlines()]


@pytest.mark.slow
def test_the_guide_to_the_command_line_shows_what_the_commands_print(shell: Shell) -> None:
    shell.write("shop.py", *blocks("reference/cli.md", "python"))
    examples = re.split(r"^\$ ", "".join(blocks("reference/cli.md", "console")), flags=re.MULTILINE)[1:]
    with ExitStack() as background:
        for example in examples:
            command, _, expected = example.partition("\n")
            arguments = (*ORBIT, *shlex.split(command)[1:])
            if command.startswith("orbit worker"):
                background.enter_context(shell.in_background(*arguments))
                # The guide's tasks must have ended, so that what it shows next is the same every time.
                for task_id in re.findall(r"[0-9a-f]{32}", shell.python(*ORBIT, "task", "list")):
                    shell.run(*ORBIT, "task", "wait", task_id)
                printed = (shell.folder / "stdout").read_text().splitlines()[0]
            else:
                done = shell.bash(command) if re.search(r"[|>$]", command) else shell.run(*arguments)
                printed = done.stdout + done.stderr
            assert normal(printed) == normal(expected), f"$ {command}\n{printed}"


def test_what_the_page_for_celery_users_quotes_stands_in_the_project() -> None:
    before, after = BEFORE.read_text(), AFTER.read_text()
    quoted = blocks("start/from-celery.md", "python")

    lines = [line for block in quoted for line in block.splitlines() if line]
    assert len(lines) > 10
    assert [line for line in lines if line not in after.splitlines()] == []
    compile(before, str(BEFORE), "exec")  # it is for reading, but it is Python


def test_what_the_page_for_django_projects_quotes_stands_in_the_shop() -> None:
    """Which another test runs."""
    shop = [line.strip() for path in (ROOT / "examples/shop").rglob("*.py") for line in path.read_text().splitlines()]
    quoted = [line.strip() for block in blocks("start/django.md", "python") for line in block.splitlines() if line]

    assert len(quoted) > 30
    assert [line for line in quoted if line not in shop] == ["# …", *PRODUCTION_OPTIONS]


@pytest.mark.parametrize("page", ["start/django.md", "start/python.md", "reference/cli.md", "start/from-celery.md"])
def test_the_guides_are_found_from_the_readme_and_the_list_of_documents(page: str) -> None:
    assert f"docs/{page}" in (ROOT / "README.md").read_text()
    assert f"({page})" in (DOCS / "README.md").read_text()
