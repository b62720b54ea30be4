"""One constant prepares the packages' descriptions and the server's advice for a package index."""

import re
import subprocess
import sys

import pytest

from orbit_project.config.database_urls import parse_database_url
from orbit_project.config.databases import driver_problem
from tasks_app.contract.version import VERSION
from tests.support.server import ROOT
from tools.suite.wheels import PACKAGE_FILES, copy_of

REPOSITORY = "https://example.com/owner/orbit"
METADATA = "import sys; from setuptools import build_meta; build_meta.prepare_metadata_for_build_wheel(sys.argv[1])"


@pytest.mark.slow
@pytest.mark.parametrize("folder", [".", "sdk"])
def test_a_description_has_no_relative_links(folder, tmp_path):
    source = copy_of(PACKAGE_FILES, tmp_path / "source")

    def description(repository: str) -> str:
        module = source / "sdk/orbit_sdk/contract/publication.py"
        module.write_text(re.sub(r"(?m)^PUBLISHED_FROM = .*", f"PUBLISHED_FROM = {repository!r}", module.read_text()))
        subprocess.run([sys.executable, "-c", METADATA, tmp_path], cwd=source / folder, env={}, check=True)
        return next(tmp_path.glob("*.dist-info/METADATA")).read_text()

    private, published = description(""), description(REPOSITORY)

    assert re.findall(r'(?m)(?:\]\(|^\[.*\]: |src="|href=")(?!https?://)\S+', private + published) == []
    paths = re.findall(rf"\({REPOSITORY}/(?:blob|raw)/v{VERSION}/([^)#]+)", published)
    assert "docs/README.md" in paths and all((ROOT / path).exists() for path in paths)
    assert "Description-Content-Type: text/markdown" in published and '"orbit-sdk[cli' in published
    assert "not on PyPI" not in published and "/path/to/orbit" not in published


@pytest.mark.parametrize(
    ("repository", "argument"), [("", "/path/to/orbit[mysql]"), (REPOSITORY, f"orbit-server[mysql]=={VERSION}")]
)
def test_an_extra_is_recommended_by_name_only_if_the_server_is_published(monkeypatch, repository, argument):
    monkeypatch.setattr("tasks_app.contract.publication.PUBLISHED_FROM", repository)
    monkeypatch.setitem(sys.modules, "MySQLdb", None)

    assert f'pip install "{argument}"' in driver_problem([parse_database_url("mysql://orbit@localhost/orbit")])
