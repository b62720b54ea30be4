"""The packaged code imports only itself, the standard library and the dependencies that its package declares."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.server import ROOT

STANDARD_LIBRARY = sys.stdlib_module_names
SERVER_PACKAGES = ("orbit_project", "tasks_app", "workers_app", "lifecycle_app")


def declared(project: Path, extras: tuple[str, ...]) -> dict[str, Requirement]:
    table = tomllib.loads((project / "pyproject.toml").read_text())["project"]
    lines = [*table["dependencies"], *(line for extra in extras for line in table["optional-dependencies"][extra])]
    return {canonicalize_name(requirement.name): requirement for requirement in map(Requirement, lines)}


def imported_modules(source: Path) -> Iterator[str]:
    """Yield every absolute import, including those inside functions. `from a import b` yields `a.b`."""
    for node in ast.walk(ast.parse(source.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def provided_modules(distribution: str) -> set[str]:
    """Return the modules that a distribution installs. Namespace packages, which several share, are left out."""
    paths = [line.partition(",")[0] for line in metadata.distribution(distribution).read_text("RECORD").splitlines()]
    sources = [path.removesuffix(".py").removesuffix("/__init__") for path in paths if path.endswith(".py")]
    return {source.replace("/", ".") for source in sources}


def is_within(name: str, modules: set[str]) -> bool:
    parts = name.split(".")
    return any(".".join(parts[:length]) in modules for length in range(1, len(parts) + 1))


@pytest.mark.parametrize(
    ("project", "packages", "extras"),
    [
        (ROOT, SERVER_PACKAGES, ("mysql", "otel")),
        (ROOT / "sdk", ("orbit_sdk",), ("celery", "cli", "django", "otel", "sentry")),
    ],
    ids=["server", "sdk"],
)
def test_every_import_is_declared(project, packages, extras):
    available = {*STANDARD_LIBRARY, *packages}.union(*map(provided_modules, declared(project, extras)))

    undeclared = {
        f"{source.relative_to(ROOT)}: {name}"
        for package in packages
        for source in (project / package).rglob("*.py")
        for name in imported_modules(source)
        if not is_within(name, available)
    }

    assert undeclared == set()


@pytest.mark.parametrize("name", ["daphne", "twisted", "autobahn"])
def test_packages_whose_private_members_are_used_are_capped_at_the_tested_major_version(name):
    [major] = re.findall(rf"^{name}==(\d+)", (ROOT / "requirements" / "server.txt").read_text(), re.MULTILINE)

    assert f"{int(major) + 1}.0" not in declared(ROOT, ())[name].specifier


@pytest.mark.parametrize("project", [ROOT, ROOT / "sdk"], ids=["server", "sdk"])
def test_no_package_depends_on_orbits_unpublished_names(project):
    extras = tomllib.loads((project / "pyproject.toml").read_text())["project"]["optional-dependencies"]

    assert {"orbit-server", "orbit-sdk"}.isdisjoint(declared(project, tuple(extras)))
