"""The README's worker and client, run as they stand there."""

import re
from pathlib import Path

from tests.sdk.shell import Shell
from tests.support.fixtures import RunningOrbit
from tests.support.server import ROOT

README = (ROOT / "README.md").read_text()


def test_the_readmes_client_gets_what_its_worker_made(orbit_server: RunningOrbit, tmp_path: Path):
    worker, client = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "work", policy="AGED")

    with shell.in_background(shell.write("worker.py", worker)):
        first, second = shell.python(shell.write("client.py", client)).splitlines()

    assert re.fullmatch(r"[0-9a-f]{32} False", first)
    assert second == "{'pdf': 'invoices/4711.pdf'}"


def test_the_commands_that_the_readme_names_exist():
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))

    assert set(re.findall(r"make ([a-z-]+)", README)) <= targets
