"""What the README's `pip install` resolves to. These tests ask the package index, and run in `tools.suite.wheels`."""

import importlib
import json
import re
import shlex
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from django.template import engines
from packaging.utils import canonicalize_name

from orbit_project.settings import PACKAGE
from tests.support.server import ROOT

# Weblate 2026.10.1 pins these libraries that Orbit also needs. The newest Autobahn excludes some of the versions.
WEBLATE = {
    "argon2-cffi": "25.1.0",
    "argon2-cffi-bindings": "26.1.0",
    "cffi": "2.1.1",
    "cryptography": "50.0.2",
    "django": "6.0.9",
    "django-otp": "1.7.3",
    "djangorestframework": "3.18.3",
    "drf-spectacular": "0.30.0",
    "httpx2": "2.13.1",
    "idna": "3.20",
    "jsonschema": "4.26.0",
    "packaging": "26.3",
    "pygments": "2.21.0",
    "pyopenssl": "26.4.0",
    "qrcode": "8.2",
    "twisted": "26.4.0",
}


def resolve(project: Path, pins: dict[str, str]) -> dict[str, str]:
    """The versions that the README's command installs in a project with these requirements."""
    (project / "requirements.txt").write_text("".join(f"{name}=={version}\n" for name, version in pins.items()))
    [server], [sdk] = ROOT.glob("dist/orbit_server-*"), ROOT.glob("dist/orbit_sdk-*")
    [line] = re.findall(r"^pip install .*sdk\[cli,django\].*", (ROOT / "README.md").read_text(), re.MULTILINE)
    command = shlex.split(line.replace("/path/to/orbit/sdk", str(sdk)).replace("/path/to/orbit", str(server)))
    options = ("--dry-run", "--ignore-installed", "--quiet", "--report=report.json")
    subprocess.run([sys.executable, "-m", *command, *options], cwd=project, check=True)
    packages = [package["metadata"] for package in json.loads((project / "report.json").read_text())["install"]]
    return {canonicalize_name(package["name"]): package["version"] for package in packages}


@pytest.mark.parametrize("package", ["orbit_project", "tasks_app", "workers_app", "lifecycle_app", "orbit_sdk"])
def test_the_code_under_test_is_the_installed_one(package):
    assert Path(importlib.import_module(package).__file__).is_relative_to(sys.prefix)


def test_orbits_templates_are_searched_once():
    assert engines["django"].template_dirs.count(PACKAGE / "templates") == 1


def test_the_libraries_under_test_are_those_that_a_new_project_gets(tmp_path):
    resolved = resolve(tmp_path, {})

    assert {name: metadata.version(name) for name in resolved} == resolved


def test_a_project_keeps_its_pins(tmp_path):
    resolved = resolve(tmp_path, WEBLATE)

    assert {name: resolved[name] for name in WEBLATE} == WEBLATE
