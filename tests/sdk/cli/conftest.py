"""Runs the `orbit` command in the test's process."""

import json
import shlex
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from orbit_sdk.cli.root import run
from tests.sdk.fake_api import OTHER, QUEUE, FakeApi

SECRET = "orbit_secret_token"


@dataclass
class Done:
    code: int
    out: str
    err: str


Orbit = Callable[[str], Done]


@pytest.fixture
def orbit(api: FakeApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Orbit:
    """Runs a command line in this process, in an empty folder, against the scripted API."""
    monkeypatch.chdir(tmp_path)
    write("credentials.json", {"token": SECRET, "queues": {"reports": QUEUE, "email": OTHER}, "policy": "STRICT"})
    Path("credentials.json").chmod(0o600)
    monkeypatch.setenv("ORBIT_URL", api.url)
    monkeypatch.setenv("ORBIT_CREDENTIALS_FILE", str(tmp_path / "credentials.json"))
    monkeypatch.delenv("ORBIT_TOKEN", raising=False)
    monkeypatch.syspath_prepend(str(tmp_path))

    def call(line: str) -> Done:
        code = run(shlex.split(line))
        captured = capsys.readouterr()
        assert SECRET not in captured.out + captured.err
        return Done(code, captured.out, captured.err)

    return call


def write(name: str, document: Any) -> None:
    Path(name).write_text(document if isinstance(document, str) else json.dumps(document))
