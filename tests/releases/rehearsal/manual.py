"""Reads the upgrade steps from the manual, so that a change to them reaches the rehearsal."""

import re
import shlex

from tests.releases.archive import ROOT


def upgrade_steps(heading: str) -> list[str]:
    """The numbered steps under that heading of the page on upgrades."""
    section = (ROOT / "docs/production/upgrades.md").read_text().partition(f"\n## {heading}\n")[2].partition("\n#")[0]
    return [" ".join(step.split()) for step in re.findall(r"^\d+\. (.+(?:\n   .+)*)", section, re.MULTILINE)]


def arguments_in(step: str, program: str = "python manage.py") -> list[str]:
    """The arguments of the one command of `program` that the step contains."""
    [arguments] = re.findall(rf"`{re.escape(program)} ([^`]+)`", step)
    return shlex.split(arguments)
