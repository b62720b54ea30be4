"""Says which folders the package of the server is made of; everything else is in pyproject.toml."""

from setuptools import find_packages, setup

# Templates and translations are at the top of the checkout and inside the installed package.
MOVED = {"orbit_project.templates": "templates", "orbit_project.locale": "locale"}

setup(
    packages=[*find_packages(include=["orbit_project*", "tasks_app*", "workers_app*", "lifecycle_app*"]), *MOVED],
    package_dir=MOVED,
    package_data={"": [f"**/*.{kind}" for kind in ("html", "css", "js", "svg", "mo")]},
)
