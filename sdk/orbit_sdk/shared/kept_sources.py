"""Keeps a process on one release while `pip install --upgrade` replaces its files.

A module that a process imports for the first time after an upgrade would come from the new release, and meet the
loaded modules of the old one. So the process reads the modules that it has not loaded yet when it starts, and
imports that copy of any whose file has changed. Reading them takes a small fraction of the time that importing would.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType, ModuleType


def keep_sources(package: str) -> None:
    """Make later imports from this imported package find its modules as they are now."""
    loaders = {}
    for folder in sys.modules[package].__path__:
        for name, path in _modules_in(folder, package):
            if name not in sys.modules:
                loaders[name] = _KeptSource(name, path)
    sys.meta_path.insert(0, _Finder(loaders))


class _KeptSource(SourceFileLoader):
    """Loads a module from memory. It neither reads nor writes the cached bytecode, which belongs to the new file."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self.get_data(path)

    def is_replaced(self) -> bool:
        try:
            return self.get_data(self.path) != self._source
        except OSError:  # The new release has no such file, or pip has not written it yet.
            return True

    def get_code(self, fullname: str) -> CodeType:
        return self.source_to_code(self._source, self.path)


class _Finder:
    """Leaves each module to Python's own finders, unless its file was replaced."""

    def __init__(self, loaders: dict[str, _KeptSource]) -> None:
        self._loaders = loaders

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        loader = self._loaders.get(name)
        if loader is None or not loader.is_replaced():
            return None
        return spec_from_file_location(name, loader.path, loader=loader)


def _modules_in(folder: str, package: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the path of each module in a package's folder.

    This yields nothing for a package in a zip archive. That does no harm, because pip replaces no files in there.
    """
    for parent, _, files in os.walk(folder, followlinks=True):
        prefix = package + parent.removeprefix(folder).replace(os.sep, ".")
        for file in files:
            stem = file.removesuffix(".py")
            if stem != file and stem.isidentifier():
                yield prefix if stem == "__init__" else f"{prefix}.{stem}", f"{parent}{os.sep}{file}"
