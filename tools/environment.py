"""Creates the virtual environment `.venv` and installs the pinned requirements.

Works with nothing but Python and pip. Where Debian's venv module is missing, the environment is made without pip
and filled by the system's pip from outside.
"""

import hashlib
import importlib.util
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, relative

VENV = ROOT / ".venv"
PYTHON = VENV / "bin" / "python"
STAMP = VENV / "orbit-groups.json"
DOCS_VENV = ROOT / "var" / "docs" / "venv"
INSTALL_LOG = LOGS / "install.txt"

RUN_GROUPS = ("build", "server", "sdk", "cli")
TEST_GROUPS = (*RUN_GROUPS, "mysql", "postgresql", "otel", "dev")
BROWSER_GROUP = "browser"  # of use where Chromium is installed
SDK = ROOT / "sdk"


def clean_environ(**more: str) -> dict[str, str]:
    """This process's environment without a developer's own `ORBIT_…` settings, for processes that must not see them."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("ORBIT_")}
    return {**kept, "PYTHONUNBUFFERED": "1", **more}


def own_settings() -> dict[str, str]:
    """Returns the user's `ORBIT_…` variables."""
    return {name: value for name, value in os.environ.items() if name.startswith("ORBIT_")}


def ensure_step(steps: Steps, groups: Iterable[str]) -> None:
    """`ensure` as one step on the terminal."""
    with steps.step("environment") as step:
        step.note = f"log: {relative(INSTALL_LOG)}" if ensure(groups) else "nothing to install"
        packages = list(VENV.glob("lib/python3*/site-packages/*.dist-info"))
        step.result = f"{relative(VENV):<29} {len(packages)} packages"


def ensure(groups: Iterable[str]) -> bool:
    """Make `.venv` and install the missing groups of requirements; whether there were any. Raises StepFailed."""
    LOGS.mkdir(parents=True, exist_ok=True)
    wanted = {group: _fingerprint(group) for group in groups}
    if not _works():
        _make(VENV)
    installed = _stamp()
    missing = [group for group, fingerprint in wanted.items() if installed.get(group) != fingerprint]
    if missing:
        _install(PYTHON, missing)
        STAMP.write_text(json.dumps(installed | wanted, indent=1))
    return bool(missing)


def ensure_separate(venv: Path, group: str) -> None:
    """Gives one group an environment of its own, which is rebuilt when the pins change. Raises StepFailed."""
    python, stamp = venv / "bin" / "python", venv / "orbit-fingerprint"
    if not (python.exists() and stamp.exists() and stamp.read_text() == _fingerprint(group)):
        _make(venv)
        _install(python, [group])
        stamp.write_text(_fingerprint(group))


def is_installed(group: str) -> bool:
    """Whether a group is installed in `.venv` as pinned."""
    return _works() and _stamp().get(group) == _fingerprint(group)


def _requirements(group: str) -> Path:
    return ROOT / "requirements" / f"{group}.txt"


def _fingerprint(group: str) -> str:
    digest = hashlib.sha256(_requirements(group).read_bytes())
    digest.update(f"{ROOT} {sys.version_info[:2]}".encode())
    if group == "sdk":
        digest.update((SDK / "pyproject.toml").read_bytes())
    return digest.hexdigest()


def _stamp() -> dict[str, str]:
    """Returns each installed group's fingerprint. A `.venv` created by hand has none; it is filled, not removed."""
    try:
        stamp = json.loads(STAMP.read_text())
    except OSError, ValueError:
        return {}
    return stamp if isinstance(stamp, dict) else {}


def _works() -> bool:
    """A virtual environment breaks when its folder or its interpreter moves."""
    if not PYTHON.exists():
        return False
    probe = "import sys, tools; raise SystemExit(sys.prefix != sys.argv[1])"  # `tools` refuses an old Python.
    return subprocess.run([PYTHON, "-c", probe, VENV], cwd=ROOT, capture_output=True, check=False).returncode == 0


def _make(venv: Path) -> None:
    emptied(INSTALL_LOG)
    without_pip = ["--without-pip"]
    for options in ([], without_pip) if importlib.util.find_spec("ensurepip") else (without_pip,):
        shutil.rmtree(venv, ignore_errors=True)  # `venv --clear` would follow a link and empty another environment
        if _logged([sys.executable, "-m", "venv", *options, str(venv)]):
            return
    raise StepFailed(
        "Python could not create a virtual environment", next_command="apt-get install python3-venv", log=INSTALL_LOG
    )


def _install(python: Path, groups: list[str]) -> None:
    # The pins are complete. Resolving them would fail, because django-celery-beat still excludes Django 6.1.
    install = [*_pip(python), "install", "--no-input", "--disable-pip-version-check", "--no-deps"]
    requirements = [argument for group in groups for argument in ("-r", str(_requirements(group)))]
    if not _logged([*install, *requirements]):
        raise StepFailed(
            f"pip could not install {', '.join(relative(_requirements(group)) for group in groups)}",
            next_command="retry when the package index is reachable; the log shows what pip could not find",
            log=INSTALL_LOG,
        )
    # The SDK's own folder, so that its examples and the command `orbit` run the code in this checkout.
    if "sdk" in groups and not _logged([*install, "--no-build-isolation", "-e", str(SDK)]):
        raise StepFailed("pip could not install the SDK from sdk/", log=INSTALL_LOG)


def _pip(python: Path) -> list[str]:
    if _logged([str(python), "-m", "pip", "--version"]):
        return [str(python), "-m", "pip"]
    if importlib.util.find_spec("pip") is None:
        raise StepFailed("this Python has no pip", next_command="apt-get install python3-pip python3-venv")
    return [sys.executable, "-m", "pip", "--python", str(python)]


def _logged(command: list[str]) -> bool:
    """Runs a command with its output in the install log, and returns whether it succeeded."""
    with INSTALL_LOG.open("ab") as log:
        log.write(f"$ {' '.join(command)}\n".encode())
        log.flush()
        return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT) == 0
