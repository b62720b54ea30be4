"""The recorded releases. To add one: `python -m tests.releases.archive COMMIT`.

`recorded/` has each release's source code, which writes the data for the upgrade tests, and the public interface of the
latest release. They are committed because shallow clones and source archives have no git history.
"""

import argparse
import functools
import hashlib
import io
import lzma
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path, PurePosixPath

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
RECORDED = HERE / "recorded"
INTERFACE = RECORDED / "interface.txt"
RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in RECORDED.glob("*.tar.xz"))
CODE = ("manage.py", "orbit_project", "tasks_app", "workers_app", "lifecycle_app", "sdk/orbit_sdk")
MANUAL = ("README.md", "docs/guides", "docs/without-django", "tests/guides/project")
LEFT_OUT = (":!*/templates/*", ":!*/locale/*", ":!*/static/*")


def record(commit: str) -> None:
    name = _git("rev-parse", "--short=7", f"{commit}^{{commit}}").decode().strip()
    with tempfile.TemporaryDirectory() as folder:
        _extract(_git("archive", name), Path(folder))
        surface = surface_of(Path(folder))
    RECORDED.mkdir(exist_ok=True)
    INTERFACE.write_text(surface)
    code = _git("archive", name, *CODE, *MANUAL, *LEFT_OUT)
    (RECORDED / f"{name}.tar.xz").write_bytes(lzma.compress(code, preset=9 | lzma.PRESET_EXTREME))


def latest() -> str:
    return max(RELEASES, key=_committed_at)


@functools.cache
def version_of(release: str) -> str:
    with tarfile.open(RECORDED / f"{release}.tar.xz") as archive:
        files = [archive.extractfile(member) for member in archive if member.name.endswith("/version.py")]
        source = "".join(file.read().decode() for file in files if file)
    [version] = re.findall(r'^VERSION = "(.+)"', source, re.MULTILINE)
    return version


def schema_digest(release: str) -> str:
    """Is equal for releases with the same migrations. Their names suffice, because a schema change needs a new one."""
    with tarfile.open(RECORDED / f"{release}.tar.xz") as archive:
        names = sorted(name for name in archive.getnames() if PurePosixPath(name).match("migrations/[0-9]*.py"))
    return hashlib.sha256("\n".join(names).encode()).hexdigest()


def _committed_at(release: str) -> float:
    with tarfile.open(RECORDED / f"{release}.tar.xz") as archive:
        return next(iter(archive)).mtime  # `git archive` gives every file the time of the commit


def unpack(release: str, folder: Path) -> Path:
    _extract((RECORDED / f"{release}.tar.xz").read_bytes(), folder)
    return folder


def surface_of(checkout: Path) -> str:
    environ = {"PATH": os.environ["PATH"], "PYTHONUTF8": "1"}
    command = [sys.executable, "-P", str(HERE / "surface.py")]
    return subprocess.run(command, cwd=checkout, env=environ, stdout=subprocess.PIPE, check=True).stdout.decode()


def _extract(content: bytes, folder: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python has no filters
        archive.extractall(folder)  # noqa: S202 - our own archive


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Record a release for the compatibility tests.")
    parser.add_argument("commit")
    record(parser.parse_args().commit)
