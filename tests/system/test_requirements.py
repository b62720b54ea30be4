"""What is installed is what is pinned, and what is pinned is what pyproject.toml asks for."""

import os
import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.support.project_environments import DJANGO_VERSIONS, OLDEST_DJANGO
from tests.support.server import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
SDK = tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["project"]
GROUPS = {"server": PROJECT["dependencies"], **PROJECT["optional-dependencies"]}
RANGES = {
    canonicalize_name(requirement.name): requirement.specifier
    for group in ("server", "mysql", "postgresql", "otel", "sdk", "cli")
    for requirement in map(Requirement, GROUPS[group])
}


def pins(group: str) -> dict[str, str]:
    lines = (ROOT / "requirements" / f"{group}.txt").read_text().splitlines()
    return dict(line.split("==") for line in lines if line and not line.startswith("#"))


@pytest.mark.parametrize("group", GROUPS)
def test_every_direct_requirement_is_pinned_within_its_range(group):
    pinned = pins(group)

    for requirement in map(Requirement, GROUPS[group]):
        version = pinned[canonicalize_name(requirement.name)]
        assert requirement.specifier.contains(version, prereleases=True), f"{requirement}: {version}"


@pytest.mark.parametrize("group", GROUPS)
def test_groups_agree_on_the_versions_that_they_share(group):
    for other in GROUPS:
        theirs = pins(other)
        clashes = {name for name, version in pins(group).items() if theirs.get(name, version) != version}
        assert clashes == set()


@pytest.mark.parametrize("group", ["build", "server", "sdk", "cli", "mysql", "postgresql", "dev"])
def test_the_environment_of_the_tests_is_the_pinned_one(group):
    django = os.environ.get("ORBIT_TEST_DJANGO")
    replaced = pins(f"django/{django}") if django == OLDEST_DJANGO else {}
    expected = {name: replaced.get(name, version) for name, version in pins(group).items()}

    assert {name: metadata.version(name) for name in expected} == expected


def test_the_pins_have_the_tested_versions_of_django():
    pinned = [pins(f"django/{OLDEST_DJANGO}")["django"], pins("server")["django"]]

    assert tuple(version.rpartition(".")[0] for version in pinned) == DJANGO_VERSIONS


def test_the_older_pins_are_within_the_ranges():
    assert [name for name, version in pins(f"django/{OLDEST_DJANGO}").items() if version not in RANGES[name]] == []


def test_the_servers_extras_repeat_the_ranges_of_the_sdk():
    assert GROUPS["sdk"] == SDK["dependencies"]
    assert GROUPS["cli"] == SDK["optional-dependencies"]["cli"]


def test_the_usual_pins_close_known_holes():
    server = pins("server")
    assert Version(server["daphne"]) >= Version("4.2.3")
    assert Version(server["djangorestframework"]) >= Version("3.17.2")
    assert Version(server["django"]) >= Version("6.1.4")


def test_the_sdk_asks_for_the_versions_that_are_pinned_here():
    pinned = pins("sdk") | pins("cli")

    for requirement in map(Requirement, [*SDK["dependencies"], *SDK["optional-dependencies"]["cli"]]):
        assert requirement.specifier.contains(pinned[canonicalize_name(requirement.name)], prereleases=True)


def test_the_sdk_needs_neither_django_nor_a_database():
    assert {canonicalize_name(Requirement(line).name) for line in SDK["dependencies"]} == {
        "cronsim",
        "httpx2",
        "msgspec",
        "websockets",
    }
