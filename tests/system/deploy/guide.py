"""Reads the deployment guide and its example files."""

import re
import textwrap

from tests.support.server import ROOT

DEPLOY = ROOT / "docs" / "deploy"
GUIDE = (DEPLOY.parent / "server" / "deployment.md").read_text()


def shell_blocks(heading: str) -> list[str]:
    """The `sh` blocks of one section of the guide."""
    section = GUIDE.split(f"\n## {heading}\n", 1)[1].split("\n## ", 1)[0]
    return [textwrap.dedent(block) for block in re.findall(r"^ *```sh\n(.*?)^ *```", section, re.MULTILINE | re.DOTALL)]
