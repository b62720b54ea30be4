"""`make docs`: builds the manual as a site in var/site."""

import shutil
import sys

from tools.environment import DOCS_VENV, ensure_separate
from tools.manual.check import problems
from tools.manual.sources import Sources
from tools.steps import LOGS, ROOT, StepFailed, Steps, emptied, relative, run_main, run_program

PYTHON = DOCS_VENV / "bin" / "python"
LOG = LOGS / "docs.txt"
BUILD = ROOT / "var" / "docs" / "build"
SITE = ROOT / "var" / "site"


def main() -> None:
    steps = Steps("Orbit manual", 3)
    with steps.step("environment") as step:
        ensure_separate(DOCS_VENV, "docs")
        step.result = relative(DOCS_VENV)
    with steps.step("links") as step:
        if found := problems(ROOT):
            raise StepFailed("\n  ".join(["the manual has these problems:", *found]), next_command="fix them")
        step.result = "ok"
    with steps.step("site") as step:
        _build()
        step.result = relative(SITE / "index.html")


def _build() -> None:
    for folder in (BUILD, SITE):
        if folder.exists():
            shutil.rmtree(folder)
    Sources(ROOT, BUILD / "source").write()
    options = ["--quiet", "--fail-on-warning", "--conf-dir=tools/manual", f"--doctree-dir={BUILD / 'doctrees'}"]
    run_program(
        [PYTHON, "-m", "sphinx", *options, BUILD / "source", SITE],
        log=emptied(LOG),
        cause="Sphinx reported problems",
        next_command="fix the pages or docstrings that the log names",
    )


if __name__ == "__main__":
    sys.exit(run_main(main))
