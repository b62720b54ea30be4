"""A user's shell: a folder and an environment in which programs of the SDK run as processes of their own."""

import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import orbit_sdk
from tests.support.fixtures import RunningOrbit
from tests.support.python import PythonProcess, run_python
from tests.support.server import bootstrap

SDK = Path(orbit_sdk.__file__).parents[1]
ORBIT = ("-m", "orbit_sdk.cli")
SECONDS = 100.0


class Shell:
    def __init__(self, folder: Path, url: str, credentials: str | Path) -> None:
        self.folder = folder
        self.environ = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": str(SDK),
            "LANG": "C.UTF-8",
            "ORBIT_URL": url,
            "ORBIT_CREDENTIALS_FILE": str(credentials),
        }

    @classmethod
    def in_new_namespace(cls, folder: Path, node: RunningOrbit, *queues: str, policy: str = "STRICT") -> Self:
        """With these queues, and the credentials in `orbit.json`."""
        more = tuple(argument for name in queues for argument in ("--queue", name))
        name = f"shell-{secrets.token_hex(4)}"
        made = bootstrap(node.site.database_url, application=name, namespace="n", policy=policy, more=more)
        (folder / "orbit.json").touch(0o600)
        (folder / "orbit.json").write_bytes(made.path.read_bytes())
        return cls(folder, node.url, "orbit.json")

    def write(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return name

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """`python ARGUMENTS`, whatever its exit code."""
        return run_python(*arguments, env=self.environ, cwd=self.folder, timeout=SECONDS, stdin=stdin)

    def python(self, *arguments: str, code: int = 0, stdin: str = "") -> str:
        """Its standard output; of a failure that is expected, standard error too."""
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode == code, done
        return done.stdout if code == 0 else done.stdout + done.stderr

    def bash(self, command: str) -> subprocess.CompletedProcess[str]:
        """For pipes, and for a Python that has imported nothing yet; several times as costly as `run`."""
        return subprocess.run(
            ["bash", "-c", command], env=self.environ, cwd=self.folder, capture_output=True, text=True, timeout=SECONDS
        )

    @contextmanager
    def in_background(self, *arguments: str) -> Iterator[None]:
        """`python ARGUMENTS >stdout 2>stderr &`, which must end with 0 on SIGTERM."""
        stdout, stderr = self.folder / "stdout", self.folder / "stderr"
        process = PythonProcess(arguments, env=self.environ, cwd=self.folder, stdout=stdout, stderr=stderr)
        try:
            yield
        finally:
            process.send_signal(signal.SIGTERM)
            code = process.wait(SECONDS)
        assert code == 0, stderr.read_text()
