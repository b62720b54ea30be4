"""`make format`: copies the files of `examples/recipes` into the guides that show them.

A guide shows a file as a paragraph with only a link to it and a colon, followed by a block of code.
"""

import re
from pathlib import Path

from tools.steps import ROOT

SHOWN_FILE = re.compile(
    r"^(?P<opening>\[`[^`]+`\]\((?P<address>[./]+/examples/[^)]+)\):\n\n```\w+\n).*?^```$", re.MULTILINE | re.DOTALL
)


def with_current_code(page: Path) -> str:
    def block(match: re.Match[str]) -> str:
        code = (page.parent / match["address"]).read_text()
        return f"{match['opening']}{code}```"

    return SHOWN_FILE.sub(block, page.read_text())


if __name__ == "__main__":
    for guide in (ROOT / "docs" / "guides").glob("*.md"):
        guide.write_text(with_current_code(guide))
