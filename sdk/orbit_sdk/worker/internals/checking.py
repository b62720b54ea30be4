"""Checks at startup that libraries still have the private names that the SDK uses.

It only looks attributes up, so the wrappers of gevent and of monitoring agents make no difference.
"""

import logging
import pkgutil
import sys
from collections.abc import Callable, Iterable
from importlib import metadata
from typing import Any, NamedTuple

from orbit_sdk.contract.version import VERSION
from orbit_sdk.errors import ConfigError

_log = logging.getLogger("orbit_sdk.internals")
ADVICE = "Upgrade orbit-sdk, or go back to a version that it supports."


class Names(NamedTuple):
    """The attributes that the SDK needs of one module or class."""

    owner: str  # "module" or "module:name"
    attributes: tuple[str, ...]
    instance: Callable[[Any], object] | None = None  # builds an instance, if only instances have the attributes


def require(table: Iterable[Names]) -> None:
    problems = "; ".join(problems_in(table))
    if problems:
        raise ConfigError(f"orbit-sdk {VERSION} cannot start: {problems}. {ADVICE}")


def expect(table: Iterable[Names]) -> None:
    """Only warn of a missing name, because this process may never use it."""
    warn("; ".join(problems_in(table)))


def warn(problems: str | None) -> None:
    if problems:
        _log.warning("Parts of orbit-sdk %s may fail: %s. %s", VERSION, problems, ADVICE)


def problems_in(table: Iterable[Names]) -> list[str]:
    problems = []
    for names in table:
        missing = _missing(names)
        if missing:
            problems.append(f"{_library_of(names.owner)} lacks {missing}")
    return problems


def _missing(names: Names) -> str:
    path = names.owner.replace(":", ".")
    try:
        owner = pkgutil.resolve_name(names.owner)
        if names.instance is not None:
            owner = names.instance(owner)
        return ", ".join(f"{path}.{name}" for name in names.attributes if not hasattr(owner, name))
    except Exception as error:  # A changed constructor can raise anything, and `expect` must not.
        return f"a usable {path} ({type(error).__name__}: {error})"


def _library_of(owner: str) -> str:
    package = owner.replace(":", ".").partition(".")[0]
    if package in sys.stdlib_module_names:
        return f"Python {sys.version.split()[0]}"
    try:
        return f"{package} {metadata.version(package)}"  # PyMySQL's `__version__` imitates that of mysqlclient.
    except metadata.PackageNotFoundError:
        return f"{package} (version unknown)"
