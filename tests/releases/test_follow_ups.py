"""Each task that is settled around an upgrade from 1.10.0 gets one `on_settled` call."""

import re

import pytest

from tests.releases.deployment import deployed

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.database]


def test_settlements_that_the_old_cursor_had_not_read_are_followed_and_the_others_are_not_repeated(tmp_path):
    with deployed("4606731", tmp_path) as deployment:
        before = deployment.programs.run("-m", "settled_charges", "before")
        deployment.upgrade()
        after = deployment.programs.run("-m", "settled_charges", "after")

    assert re.findall(r"recorded (\w+) SUCCEEDED", before) == ["followed"]
    assert sorted(re.findall(r"recorded (\w+) SUCCEEDED", after)) == ["queued", "unknown", "unread"]
