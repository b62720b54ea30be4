"""Gives the description and the build folder of the SDK's package; everything else is in pyproject.toml."""

from pathlib import Path
from runpy import run_path
from tempfile import TemporaryDirectory

from setuptools import setup

VERSION = run_path("orbit_sdk/contract/version.py")["VERSION"]
describe = run_path("orbit_sdk/contract/publication.py")["package_description"]

# setuptools never empties `build/`, so a wheel would include the modules of earlier builds.
with TemporaryDirectory() as build_folder:
    setup(
        long_description=describe(Path("README.md").read_text(encoding="utf-8"), "sdk/README.md", VERSION),
        long_description_content_type="text/markdown",
        options={"build": {"build_base": build_folder}},
    )
