"""Writes Sphinx's sources: the manual, and a page for each other file or folder that it links to."""

import os
import shutil
from itertools import groupby
from pathlib import Path

from tools.manual.markdown import links
from tools.manual.navigation import navigation

PICTURES = (".png", ".svg", ".jpg", ".gif")
LANGUAGES = {".py": "python", ".ts": "typescript", ".sh": "sh", ".yaml": "yaml", ".yml": "yaml", ".json": "json"}
SHOWN_BYTES_MAX = 30_000
# Running an example leaves databases and credentials beside it, so folders outside docs/ publish only these files.
SOURCE_FILES = ("*.py", "*.ts", "*.sh", "*.md", "package.json", "tsconfig.json")
INSTALLED_FOLDERS = ("node_modules", "venv", "var")


class Sources:
    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._docs = root / "docs"
        self._folder = folder
        self._navigation = navigation(self._docs)
        self._reached = [self._docs / "README.md"]

    def write(self) -> None:
        for path in self._reached:  # The list grows as the pages link to more files.
            place = self._place(path)
            place.parent.mkdir(parents=True, exist_ok=True)
            if path.suffix in PICTURES:
                shutil.copyfile(path, place)
            elif path.suffix == ".md":
                place.write_text(self._metadata(path) + self._page(path) + self._toctrees(path))
            elif path.is_dir():
                place.write_text(self._metadata(path) + self._folder_page(path))
            else:
                shutil.copyfile(path, place.with_name(path.name))
                place.write_text(self._metadata(path) + self._file_page(path))

    def _place(self, path: Path) -> Path:
        if path.is_relative_to(self._docs):
            place = self._folder / path.relative_to(self._docs)
        else:
            place = self._folder / "repository" / path.relative_to(self._root)
        if path.is_dir():
            return place / "index.md"
        if path.name == "README.md":
            return place.with_name("index.md")
        return place if path.suffix in (".md", *PICTURES) else place.with_name(f"{path.name}.md")

    def _address(self, target: Path, page: Path) -> str:
        """Adds `target` to the site, and returns its address relative to `page`."""
        if target not in self._reached:
            self._reached.append(target)
        return os.path.relpath(self._place(target), self._place(page).parent)

    def _metadata(self, path: Path) -> str:
        """Allows a page outside the navigation, and keeps source code out of the search results."""
        return "---\norphan: true\n" + ("" if path.suffix == ".md" else "nosearch: true\n") + "---\n"

    def _page(self, page: Path) -> str:
        text = page.read_text()
        for link in reversed(links(page)):
            address = self._address(link.target, page) + (f"#{link.anchor}" if link.anchor else "")
            text = text[: link.start] + address + text[link.end :]
        return text

    def _toctrees(self, page: Path) -> str:
        text = ""
        own = (entry for entry in self._navigation if entry.index == page)
        for section, entries in groupby(own, lambda entry: entry.section):
            caption = f":caption: {section}\n" if section else ""
            addresses = "\n".join(self._address(entry.target, page) for entry in entries)
            text += f"\n```{{toctree}}\n:hidden:\n{caption}\n{addresses}\n```\n"
        return text

    def _folder_page(self, folder: Path) -> str:
        files = [path for path in sorted(folder.rglob("*")) if path.is_file() and self._is_published(path)]
        items = "".join(f"- [`{path.relative_to(folder)}`]({self._address(path, folder)})\n" for path in files)
        return f"# Files in {folder.relative_to(self._root)}\n\n{items}"

    def _is_published(self, path: Path) -> bool:
        if any(part.startswith(".") or part in INSTALLED_FOLDERS for part in path.relative_to(self._root).parts):
            return False
        return path.is_relative_to(self._docs) or any(path.match(pattern) for pattern in SOURCE_FILES)

    def _file_page(self, path: Path) -> str:
        head = f"# `{path.name}`\n\n{{download}}`Download {path.relative_to(self._root)} <{path.name}>`\n\n"
        if path.stat().st_size > SHOWN_BYTES_MAX:
            return head + "This file is too long to show here.\n"
        return head + f"```{{literalinclude}} {path.name}\n:language: {LANGUAGES.get(path.suffix, 'text')}\n```\n"
