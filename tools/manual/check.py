"""Reports broken links and anchors, and pages that the index does not list. It needs only the standard library."""

import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tools.manual.markdown import anchors, links
from tools.manual.navigation import navigation
from tools.steps import ROOT

PAGES = ("*.md", "sdk/*.md", "examples/*.md", "examples/*/*.md", "docs/**/*.md")


def problems(root: Path) -> list[str]:
    return [*_broken_links(root), *_unlisted_pages(root)]


def _broken_links(root: Path) -> Iterator[str]:
    anchors_of = cache(anchors)
    for page in sorted(page for pattern in PAGES for page in root.glob(pattern)):
        for link in links(page):
            place = f"{page.relative_to(root)}:{link.line}: {link.address}"
            if not link.target.exists() or not link.target.is_relative_to(root):
                yield f"{place}: no such file in the repository"
            elif link.anchor and (link.target.suffix != ".md" or link.anchor not in anchors_of(link.target)):
                yield f"{place}: no such heading"


def _unlisted_pages(root: Path) -> Iterator[str]:
    docs = root / "docs"
    listed = {docs / "README.md", *(entry.target for entry in navigation(docs))}
    for page in sorted(set(docs.rglob("*.md")) - listed):
        index = page.with_name("README.md") if page.with_name("README.md") in listed else docs / "README.md"
        yield f"{page.relative_to(root)}: not listed in {index.relative_to(root)}"


if __name__ == "__main__":
    if found := problems(ROOT):
        sys.exit("\n".join([*found, f"Problems: {len(found)}"]))
