"""The packages build cleanly, and have one version, which lets pip upgrade from any release."""

import os
import subprocess
import sys
import tomllib
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.version import Version

from orbit_sdk import __version__
from tasks_app.contract.version import VERSION
from tests.releases import archive
from tests.support.server import ROOT
from tools.dist import BUILD
from tools.pins import closure
from tools.suite.wheels import PACKAGE_FILES, copy_of

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


@pytest.mark.parametrize("folder", [".", "sdk"])
def test_a_package_is_built_with_the_version_that_the_code_reports(folder):
    built = subprocess.check_output([sys.executable, "setup.py", "--version"], cwd=ROOT / folder, text=True)

    assert built.strip() == VERSION == __version__


@pytest.mark.smoke
def test_the_version_is_above_that_of_the_last_release():
    assert Version(VERSION) > Version(archive.version_of(archive.latest()))


@pytest.mark.smoke
def test_the_changelog_has_a_section_for_the_version():
    assert f"## {VERSION}" in (ROOT / "CHANGELOG.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "contents"), [(".", ("orbit_project", "*_app", "templates", "locale")), ("sdk", ("orbit_sdk",))]
)
def test_a_wheel_has_every_data_file_and_nothing_of_an_earlier_build(folder, contents, tmp_path):
    source = copy_of(PACKAGE_FILES, tmp_path / "source") / folder
    files = [path for name in contents for path in source.glob(f"{name}/**/*.*")]
    data = {str(path.relative_to(source)) for path in files if path.suffix not in (".py", ".po")}
    command = [sys.executable, "-c", BUILD, "wheel", tmp_path]
    earlier_module = source / "build/lib" / contents[0] / "removed_since.py"
    earlier_module.parent.mkdir(parents=True)
    earlier_module.touch()

    built = subprocess.run(command, cwd=source, env={}, capture_output=True, text=True)

    assert (built.returncode, built.stderr) == (0, "")
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        assert data - {name.removeprefix("orbit_project/") for name in wheel.namelist()} == set()
        assert f"{contents[0]}/removed_since.py" not in wheel.namelist()


def python_with_only(requirements: list[str], folder: Path) -> Path:
    """Return the Python of a new environment that links to these installed packages and their dependencies."""
    venv.create(folder, symlinks=True)
    [packages] = folder.glob("lib/python3*/site-packages")
    distributions = map(metadata.distribution, closure(requirements, sys.path))
    sources = [(name, one.locate_file(name)) for one in distributions for name in {file.parts[0] for file in one.files}]
    # As in an import, a package wins over a folder of its name, such as the `twisted` with autobahn's plugins.
    for name, source in sorted(sources, key=lambda pair: not (pair[1] / "__init__.py").exists()):
        if not (packages / name).exists():
            (packages / name).symlink_to(source)
    return folder / "bin" / "python"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_dev_extra_is_enough_to_collect_the_suite_and_test_a_server(tmp_path):
    python = python_with_only([*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"]], tmp_path / "venv")
    selection = ("-m", "smoke and processes", "-k", "test_worker_attempts.py")
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'run'}", *selection]

    done = subprocess.run(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    assert done.returncode == 0 and " passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.parametrize("extra", ["build", "sdk", "cli", "postgresql", "otel"])
def test_the_dev_extra_repeats_the_ranges_of_the_extras_that_it_includes(extra):
    extras = PROJECT["optional-dependencies"]

    assert set(extras[extra]) <= set(extras["dev"])
