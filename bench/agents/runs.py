"""Starts the agents of one run, with a database and a ledger of their own."""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from bench.compare.databases import PostgreSQL
from bench.compare.processes import Program, running
from bench.compare.servers import Server
from tools.environment import clean_environ
from tools.steps import ROOT

PROGRAMS = "bench.agents.programs"
WAIT_SECONDS_MAX = 3600


class Run(ExitStack):
    """Stops its programs with the `with` block. At each of the turns in `gates`, the agents call `model.pass_gate`."""

    def __init__(
        self,
        python: Path,
        server: Server,
        folder: Path,
        *,
        agents: int,
        turns: int,
        model_seconds: float = 0.0,
        gates: Sequence[int] = (),
    ) -> None:
        super().__init__()
        self.server, self.folder, self.agents, self.turns = server, folder, agents, turns
        self._python = python
        folder.mkdir()
        (folder / "calls").touch()
        self.database = PostgreSQL(server.port, f"agents_{folder.name}")
        self.callback(self.database.close)
        self.database.create()
        self._environ = clean_environ(
            PYTHONPATH=os.pathsep.join([str(ROOT / "sdk"), str(ROOT)]),
            PYTHONDONTWRITEBYTECODE="",
            DJANGO_SETTINGS_MODULE=f"{PROGRAMS}.settings",
            AGENTS_DATABASE=self.database.name,
            AGENTS_FOLDER=str(folder),
            AGENTS_GATES=" ".join(map(str, gates)),
            AGENTS_INSTANCE="",
            AGENTS_MODEL_SECONDS=str(model_seconds),
            AGENTS_PORT=str(server.port),
            AGENTS_TURNS=str(turns),
        )

    def enqueue_on_orbit(self) -> None:
        enqueue = f"from {PROGRAMS}.tasks import enqueue; enqueue({self.agents})"
        for arguments in (["migrate"], ["shell", "--command", enqueue]):
            command = [str(self._python), "-m", "django", *arguments, "--verbosity=0"]
            subprocess.run(command, cwd=ROOT, env=self._environ, stdout=sys.stderr, check=True)

    def start_orbit(self, instance: str, slots: int) -> Program:
        return self._start(instance, ["-m", "django", "orbit", f"--concurrency={slots}"], signal.SIGTERM)

    def start_dbos(self) -> Program:
        return self._start("dbos", ["-m", f"{PROGRAMS}.with_dbos", str(self.agents)], signal.SIGKILL)

    def _start(self, instance: str, arguments: Sequence[str], stop_signal: signal.Signals) -> Program:
        environ, log = self._environ | {"AGENTS_INSTANCE": instance}, self.folder / f"{instance}.log"
        program = running([self._python, *arguments], log, environ, stop_signal=stop_signal, stop_seconds=60)
        return self.enter_context(program)

    def lines(self, name: str) -> int:
        path = self.folder / name
        return path.read_bytes().count(b"\n") if path.exists() else 0
