"""The server and the SDK have one version, which lets pip upgrade from any release."""

import subprocess
import sys

import pytest
from packaging.version import Version

from orbit_sdk import __version__
from tasks_app.release import VERSION
from tests.releases import archive
from tests.support.server import ROOT


@pytest.mark.parametrize("folder", [".", "sdk"])
def test_a_package_is_built_with_the_version_that_the_code_reports(folder):
    program = ["setup.py"] if folder == "." else ["-c", "import setuptools; setuptools.setup()"]

    built = subprocess.check_output([sys.executable, *program, "--version"], cwd=ROOT / folder, text=True)

    assert built.strip() == VERSION == __version__


@pytest.mark.smoke
def test_the_version_is_above_that_of_the_last_release():
    assert Version(VERSION) > Version(archive.version_of(archive.latest()))


@pytest.mark.smoke
def test_the_changelog_has_a_section_for_the_version():
    assert f"## {VERSION}" in (ROOT / "CHANGELOG.md").read_text()
