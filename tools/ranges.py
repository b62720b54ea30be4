"""`make ranges`: runs the SDK's tests with the oldest and newest versions that sdk/pyproject.toml allows.

The SDK's version ranges are wide because it is installed alongside users' own libraries. Each set of versions gets its
own environment, based on the Python that runs this. Django 6 needs 3.12 (`make ranges PYTHON=python3.12`).
"""

import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tools.environment import TEST_GROUPS, clean_environ
from tools.steps import ROOT

TESTS = ("tests/sdk", "-m", "not processes and not slow", "-q", "-n", "2")
SHOW = "import importlib.metadata as m, sys; print(*(f'{name} {m.version(name)}' for name in sys.argv[1:]))"


def main() -> int:
    project = tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    newest = sorted({*project["dependencies"], *extras["cli"], *extras["django"], *extras["celery"]})
    lowest = [line.partition(",")[0].replace(">=", "==") for line in newest]
    failed = []
    for name, versions in (("lowest", lowest), ("newest", newest)):
        print(f"\n== the {name} versions", flush=True)
        with tempfile.TemporaryDirectory(prefix="orbit-ranges-") as folder:
            python = str(Path(folder, "bin", "python"))
            pip = (python, "-m", "pip", "install", "--quiet", "--no-input")
            # What the tests themselves need; the tried versions come on top.
            needed = [argument for group in TEST_GROUPS for argument in ("-r", f"requirements/{group}.txt")]
            for command in (
                (sys.executable, "-m", "venv", folder),
                (*pip, *needed, "--editable", "sdk"),
                (*pip, "--upgrade", *versions),
                (python, "-c", SHOW, *(re.split("[=<>]", version)[0] for version in versions)),
                (python, "-m", "pytest", *TESTS),
            ):
                if subprocess.run(command, cwd=ROOT, env=clean_environ(), check=False).returncode != 0:
                    failed.append(name)
                    break
    print(f"\nfailed: {', '.join(failed)}" if failed else "\nboth work")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
