"""Decides which failed files run a second time, alone, in case a busy machine made them fail."""

import re
from dataclasses import replace

from tools.suite.parts import Part
from tools.suite.summary import Result

TESTS_FAILED = 1  # an exit status of pytest
# Crash, model and fault tests look for rare races, so a failure counts even if it does not repeat.
NEVER_RERUN = re.compile(r"(?<![a-z])(crash|kill|fault)|_(model|mixed_load|in_memory_orbit)\.py")


def files_to_rerun(result: Result) -> list[str]:
    if result.status != TESTS_FAILED:
        return []
    return [file for file, tests in result.failures.items() if not any(map(NEVER_RERUN.search, (file, *tests)))]


def alone(part: Part, file: str) -> Part:
    """Return a part with the tests that `part` selects from one file."""
    named = [path for path in part.paths if path.startswith(f"{file}::")]
    options = [path for path in part.paths if path.startswith("--")]
    paths = (*(named or [file]), *options)
    return replace(part, title=f"{part.title}: {file} again", paths=paths, processes=0, is_serial=True)
