"""Reads the upgrade steps from the manual, so that a change to them reaches the rehearsal."""

import re
import shlex

from tests.releases.archive import ROOT


def upgrade_steps(page: str) -> list[str]:
    """The numbered steps under the page's heading "Upgrading"."""
    section = (ROOT / "docs" / page).read_text().partition("\n## Upgrading\n")[2].partition("\n#")[0]
    return [" ".join(step.split()) for step in re.findall(r"^\d+\. (.+(?:\n   .+)*)", section, re.MULTILINE)]


def arguments_in(step: str, program: str = "python manage.py") -> list[str]:
    """The arguments of the one command of `program` that the step contains."""
    [arguments] = re.findall(rf"`{re.escape(program)} ([^`]+)`", step)
    return shlex.split(arguments)
