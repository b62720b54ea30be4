"""Finds the links and headings of Markdown pages, as GitHub reads them, and writes tables."""

import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote, urlsplit

FENCED_CODE = re.compile(r"^ *(`{3,}|~{3,})[^`\n]*\n.*?^ *\1[`~]* *$", re.MULTILINE | re.DOTALL)
INLINE_CODE_OR_COMMENT = re.compile(r"(`+)(?:(?!\n\n).)+?\1|<!--.*?-->", re.DOTALL)
# An inline link or picture, or the definition of a reference link.
ADDRESS = re.compile(r"""\]\(\s*([^)]+?)(?:\s+["'][^)]*)?\s*\)|^ {0,3}\[[^\]^]+\]: +(\S+)""", re.MULTILINE)
HEADING = re.compile(r"^(#{1,6}) +(.+?) *$", re.MULTILINE)


@dataclass(frozen=True)
class Link:
    """A link within the repository. `start` and `end` are the position of its address in the page."""

    address: str
    target: Path
    anchor: str
    line: int
    start: int
    end: int


@dataclass(frozen=True)
class Heading:
    title: str
    level: int
    start: int


def links(page: Path) -> list[Link]:
    text = _without(INLINE_CODE_OR_COMMENT, _prose(page))
    found = []
    for match in ADDRESS.finditer(text):
        start, end = match.span(1 if match[1] else 2)
        url = urlsplit(text[start:end])
        if not url.scheme and not url.netloc:
            target = (page.parent / unquote(url.path)).resolve() if url.path else page
            if (target / "README.md").is_file():
                target /= "README.md"
            found.append(
                Link(text[start:end], target, unquote(url.fragment), text.count("\n", 0, start) + 1, start, end)
            )
    return found


def headings(page: Path) -> list[Heading]:
    return [Heading(match[2], len(match[1]), match.start()) for match in HEADING.finditer(_prose(page))]


def anchors(page: Path) -> set[str]:
    """The anchor of each heading. Repeated headings get the suffixes `-1`, `-2` and so on."""
    titles = (re.sub(r"\]\([^)]*\)", "", heading.title) for heading in headings(page))
    slugs = Counter(re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles)
    return {f"{slug}-{number}" if number else slug for slug, count in slugs.items() for number in range(count)}


def table(head: list[str], rows: list[list[str]]) -> str:
    lines = [" | ".join(cell.replace("|", "\\|") for cell in row) for row in (head, ["---"] * len(head), *rows)]
    return "\n" + "".join(f"| {line} |\n" for line in lines)


def _prose(page: Path) -> str:
    return _without(FENCED_CODE, page.read_text())


def _without(pattern: re.Pattern[str], text: str) -> str:
    """Replaces each match with spaces, so that the rest keeps its position."""
    return pattern.sub(lambda match: re.sub(r".", " ", match[0]), text)
