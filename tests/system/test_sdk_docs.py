"""Runs the examples of the tutorials and the command line reference."""

import json
import re
import shlex
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.sdk.shell import ORBIT, Shell
from tests.support.doc_examples import blocks
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT


@pytest.fixture
def shell(orbit_server: RunningOrbit, tmp_path: Path) -> Shell:
    return Shell.in_new_namespace(tmp_path, orbit_server, "email", "work")


@pytest.mark.smoke
def test_the_app_of_the_python_tutorial_prints_what_the_page_shows(shell: Shell) -> None:
    shop, submit, _, _ = blocks("without-django/python.md", "python")
    shell.write("shop.py", shop)
    shell.write("submit.py", submit)

    with shell.in_background(*ORBIT, "worker", "shop:app"):
        printed = shell.bash("python submit.py").stdout

    assert [printed] == blocks("without-django/python.md", "text")


@pytest.mark.smoke
def test_the_client_of_the_python_tutorial_gets_its_workers_result(shell: Shell) -> None:
    _, _, worker, client = blocks("without-django/python.md", "python")

    with shell.in_background(shell.write("worker.py", worker)):
        printed = shell.python(shell.write("client.py", client))

    assert printed == "{'pdf': 'invoices/4711.pdf'}\n"


@pytest.mark.smoke
@pytest.mark.skipif(not (shutil.which("curl") and shutil.which("jq")), reason="needs curl and jq")
def test_the_http_tutorial_submits_a_task_and_reads_its_result(shell: Shell) -> None:
    _, submit, read_state, _, read_result, _ = blocks("without-django/http.md", "sh")
    _, _, worker, _ = blocks("without-django/python.md", "python")

    assert shell.bash(submit + read_state).stdout == "READY\n"
    with shell.in_background(shell.write("worker.py", worker)):
        printed = shell.bash(submit + 'orbit task wait "$TASK" >&2\n' + read_result).stdout

    assert json.loads(printed) == {"state": "SUCCEEDED", "result": {"pdf": "invoices/4711.pdf"}}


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


def test_the_django_tutorials_code_comes_from_its_runnable_example() -> None:
    page, example = "start/django.md", "shop"
    sources = (ROOT / "examples" / example).rglob("*.py")
    runnable = {line.strip() for path in sources for line in path.read_text().splitlines()}
    quoted = {line.strip() for block in blocks(page, "python") for line in block.splitlines()} - {"", "# …"}

    assert quoted
    assert quoted - runnable == set()
