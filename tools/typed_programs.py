"""Runs mypy and Pyright, both strict, over the programs in tests/typed_programs, as a user of the SDK would.

Each checker must report every line that ends with `# mistake`, and no other line. To use the Django and the stubs of
another environment, pass the path of its Python.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tools.environment import SDK, clean_environ
from tools.steps import ROOT

PROGRAMS = ROOT / "tests" / "typed_programs"
CACHE = ROOT / "var" / "typed-programs"
MARK = "# mistake"


class Line(NamedTuple):
    file: str
    number: int


def main(python: str = sys.executable) -> int:
    planted = set(planted_mistakes())
    problems = []
    for checker, reported in (("mypy", mypy(python)), ("Pyright", pyright(python))):
        print(f"{checker} reported {len(planted & reported.keys())} of {len(planted)} planted mistakes.")
        for line in sorted(planted ^ reported.keys()):
            problems.append(f"{line.file}:{line.number}: {checker}: {reported.get(line, 'missed this mistake')}")
    for problem in problems:
        print(problem)
    return 1 if problems else 0


def planted_mistakes() -> Iterator[Line]:
    for path in PROGRAMS.glob("*.py"):
        for number, text in enumerate(path.read_text().splitlines(), start=1):
            if text.endswith(MARK):
                yield Line(path.name, number)


def mypy(python: str) -> dict[Line, str]:
    options = ("--strict", "--config-file=", "--output=json", f"--cache-dir={CACHE}", f"--python-executable={python}")
    found = [json.loads(text) for text in output_of("mypy", *options, ".").splitlines() if text]
    return {Line(Path(one["file"]).name, one["line"]): one["message"] for one in found if one["severity"] == "error"}


def pyright(python: str) -> dict[Line, str]:
    # With --outputjson, the launcher does not ask the package index for a newer version.
    found = json.loads(output_of("pyright", "--outputjson", "--pythonpath", python))["generalDiagnostics"]
    return {Line(Path(one["file"]).name, one["range"]["start"]["line"] + 1): one["message"] for one in found}


def output_of(checker: str, *arguments: str) -> str:
    """Both checkers treat a package on PYTHONPATH as installed. They cannot follow an editable installation."""
    command, environ = [sys.executable, "-m", checker, *arguments], clean_environ(PYTHONPATH=str(SDK))
    done = subprocess.run(command, cwd=PROGRAMS, env=environ, capture_output=True, text=True, check=False)
    if done.returncode not in (0, 1) or not done.stdout:
        raise SystemExit(f"{checker} could not check the programs:\n{done.stdout}{done.stderr}")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
