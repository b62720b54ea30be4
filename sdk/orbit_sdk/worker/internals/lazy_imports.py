"""Accounts for `lazy import`, after which a module that the program uses need not be in `sys.modules`."""

import logging
import site
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import LazyImportType, ModuleType

_log = logging.getLogger("orbit_sdk.tasks")
_failed: set[str] = set()


def is_used(package: str) -> bool:
    """Whether the program has imported this top-level package, lazily or not."""
    return package in sys.modules or any(_package_of(name) == package for name in sys.lazy_modules.copy())


def load_own_modules(known_modules: Iterable[str]) -> None:
    """Finish the lazy imports of the program's own modules, which may define tasks. Libraries stay unloaded.

    The packages of `known_modules` are the program's own even if they are installed like libraries.
    """
    packages = {_package_of(name) for name in known_modules}
    seen: set[str] = set()
    while pending := sys.lazy_modules.copy() - seen:  # Each module can have lazy imports of its own.
        seen |= pending
        for name in sorted(pending):
            if _is_own(name, packages):
                _load(name)


def members_of(module: ModuleType) -> Iterator[object]:
    """Yield the module's variables. One that is imported lazily is left out unless its module is loaded."""
    for value in list(vars(module).values()):
        if type(value) is not LazyImportType:
            yield value
            continue
        # Only its repr, `<lazy_import 'module.name'>`, says what a placeholder stands for.
        source, _, name = repr(value).split("'")[1].rpartition(".")
        if name in getattr(sys.modules.get(source), "__dict__", ()):
            with suppress(Exception):  # The program gets the error when it uses the name.
                yield value.resolve()


def _load(path: str) -> None:
    """`path` ends with a module, or with the name after `from ... import`."""
    module, name = None, ""
    for part in path.split("."):
        name = f"{name}.{part}" if name else part
        if name in _failed:
            return
        try:
            if name not in sys.modules and module is not None and part in vars(module):
                # Importing a module of this name would replace the variable, as after `lazy from .job import job`.
                getattr(module, part)
                if name not in sys.modules:
                    return
            module = import_module(name)
        except (Exception, SystemExit) as error:  # The program may never use the module in this process.
            _failed.add(name)
            # The last part may be a name that the module's `__getattr__` provides.
            if not (isinstance(error, ModuleNotFoundError) and error.name == name == path):
                _log.exception("%s cannot be imported, so this worker lacks any tasks that it defines.", name)
            return


def _is_own(name: str, packages: set[str]) -> bool:
    package = _package_of(name)
    return package not in ("orbit_sdk", "__main__") and (package in packages or _is_outside_libraries(package))


@cache
def _is_outside_libraries(package: str) -> bool:
    try:
        spec = None if package in sys.stdlib_module_names else find_spec(package)
    except ImportError, ValueError:
        return False
    if spec is None:
        return False
    places = [spec.origin] if spec.origin else spec.submodule_search_locations or ()
    libraries = [*site.getsitepackages(), site.getusersitepackages(), sysconfig.get_path("stdlib")]
    return not any(Path(place).is_relative_to(folder) for place in places for folder in libraries)


def _package_of(name: str) -> str:
    return name.partition(".")[0]
