"""Derives the site's navigation from the manual's index."""

from dataclasses import dataclass
from pathlib import Path

from tools.manual.markdown import headings, links


@dataclass(frozen=True)
class Entry:
    """The place of a page or folder in the navigation: a `##` section of the README that lists it."""

    target: Path
    index: Path
    section: str


def navigation(docs: Path) -> list[Entry]:
    """The entries of docs/README.md in order. A README in a subfolder lists the other pages of that folder."""
    entries = _listed_in(docs / "README.md")
    listed = [entry.target for entry in entries]
    for index in listed:
        if index.name == "README.md" and index.is_relative_to(docs) and index.exists():
            inside = [entry for entry in _listed_in(index) if entry.target.parent == index.parent]
            entries += [entry for entry in inside if entry.target not in listed]
    return entries


def _listed_in(index: Path) -> list[Entry]:
    sections = [heading for heading in headings(index) if heading.level == 2]
    entries = [
        Entry(link.target, index, next((one.title for one in reversed(sections) if one.start < link.start), ""))
        for link in links(index)
        if not link.anchor and (link.target.suffix == ".md" or link.target.is_dir())
    ]
    # The introduction may mention a page that a section lists.
    in_sections = {entry.target for entry in entries if entry.section}
    first: dict[Path, Entry] = {}
    for entry in entries:
        if entry.section or entry.target not in in_sections:
            first.setdefault(entry.target, entry)
    return list(first.values())
