"""Finds the examples of a guide, and records which of them this process has taken."""

import os
import re
import textwrap
from functools import cache
from pathlib import Path

_BLOCK = re.compile(r"```(\w*)\n(.*?)```", re.DOTALL)
_INLINE_COMMAND = re.compile(r"`((?:python )?(?:manage\.py\s+orbit_(?:cli|server)|orbit)\s[^`]+)`")
_DATA = ("text", "json", "http")
# `tests/recipes` runs each of these pages in a project of its own.
RECIPES = ("agents", "digests", "exports", "newsletters", "outgoing-webhooks", "reminders", "streaming", "tenants")
RECIPE_FILES = Path(__file__).parents[2] / "examples/recipes"


class Guide:
    """An example is a block of code, a line of a shell block, or a use of the command line within a sentence."""

    def __init__(self, text):
        self.blocks = [(language, textwrap.dedent(code)) for language, code in _BLOCK.findall(text)]
        self.programs = [code for language, code in self.blocks if language not in (*_DATA, "sh")]
        lines = [line for language, code in self.blocks if language == "sh" for line in code.splitlines()]
        self.commands = [line for line in lines if line and not line.startswith("#")] + _INLINE_COMMAND.findall(text)
        self.not_run = {*self.programs, *self.commands}

    def code(self, part):
        return self._take(self.programs, part)

    def command(self, part):
        return self._take(self.commands, part)

    def shown_output(self):
        (text,) = (code for language, code in self.blocks if language == "text")
        return text

    def _take(self, examples, part):
        found = {example for example in examples if part in example}
        assert len(found) == 1, f"{len(found)} examples contain {part!r}"
        self.not_run -= found
        return found.pop()


def pages_in(docs):
    guides = {path.stem: path for path in sorted(docs.glob("guides/*.md")) if path.stem not in RECIPES}
    return guides | {name: docs / f"without-django/{name}.md" for name in ("handlers", "client", "app")}


PAGES = pages_in(Path(os.environ.get("DOCS_FOLDER", Path(__file__).parents[2] / "docs")))


@cache
def guide(name):
    return Guide(PAGES[name].read_text())


def define(names, page, *parts, until="\0"):
    """Executes the examples that contain these parts, or only their beginnings, in a module's names."""
    for part in parts:
        exec(compile(guide(page).code(part).partition(until)[0], f"<{page}: {part}>", "exec"), names)
    return names
