"""The server, the SDK and the image carry one version."""

import re
import tomllib

from orbit_sdk.version import VERSION as SDK_VERSION
from tasks_app.release import VERSION
from tests.support.server import ROOT


def test_server_sdk_and_image_have_one_version_and_the_changelog_knows_it():
    server, sdk = (
        tomllib.loads((ROOT / name).read_text())["project"] for name in ("pyproject.toml", "sdk/pyproject.toml")
    )
    [image] = re.findall(r'image\.version="(.+?)"', (ROOT / "docs/deploy/Dockerfile").read_text())

    assert {server["version"], sdk["version"], SDK_VERSION, image} == {VERSION}
    assert f"## {VERSION}" in (ROOT / "CHANGELOG.md").read_text()
