"""The record that the fault tests audit survives the faults."""

import os
from pathlib import Path

from tests.system.faults.auditor import History


def test_a_record_that_a_kill_cut_short_does_not_damage_the_others(tmp_path: Path) -> None:
    path = tmp_path / "worker.history"
    killed = History(path)
    killed.write("started")
    killed.write("ended", details={"a": 1})
    os.truncate(path, path.stat().st_size - 2)

    History(path).write("restarted")

    assert [record["event"] for record in History.read([path])] == ["started", "restarted"]
