"""Gives the version, the description and the folders of the server's package; everything else is in pyproject.toml."""

from pathlib import Path
from runpy import run_path
from tempfile import TemporaryDirectory

from setuptools import find_packages, setup

# Templates and translations are at the top of the checkout and inside the installed package.
MOVED = {"orbit_project.templates": "templates", "orbit_project.locale": "locale"}
CONTRACT = "sdk/orbit_sdk/contract"
FOLDERS = {**MOVED, "tasks_app.contract": CONTRACT, "tasks_app.contract.outbox": f"{CONTRACT}/outbox"}
APPS = ["orbit_project*", "tasks_app*", "workers_app*", "lifecycle_app*"]
VERSION = run_path(f"{CONTRACT}/version.py")["VERSION"]
describe = run_path(f"{CONTRACT}/publication.py")["package_description"]

# setuptools never empties `build/`, so a wheel would include the modules of earlier builds.
with TemporaryDirectory() as build_folder:
    setup(
        version=VERSION,
        long_description=describe(Path("README.md").read_text(encoding="utf-8"), "README.md", VERSION),
        long_description_content_type="text/markdown",
        packages=[*find_packages(include=APPS, exclude=FOLDERS), *FOLDERS],
        package_dir=FOLDERS,
        include_package_data=False,  # Otherwise, setuptools warns that each folder of these files is not a package.
        package_data={"": [f"**/*.{kind}" for kind in ("html", "css", "js", "svg", "mo")]},
        options={"build": {"build_base": build_folder}},
    )
