"""How much of the time servers leave a queue's lock to submissions."""

from unittest.mock import Mock

import pytest

from tasks_app.domain.upkeep import fairness_keys


@pytest.mark.parametrize(("write_seconds", "pause_seconds"), [(0.001, 0.02), (0.01, 0.04), (0.4, 1.6), (5, 2)])
def test_a_server_that_waited_long_for_the_queue_pauses_in_proportion(monkeypatch, write_seconds, pause_seconds):
    clock = Mock(monotonic=Mock(side_effect=[0, write_seconds]))
    monkeypatch.setattr(fairness_keys, "time", clock)
    monkeypatch.setattr(fairness_keys.RankWriter, "write", Mock())

    fairness_keys.RankWriter().step()

    clock.sleep.assert_called_once_with(pytest.approx(pause_seconds))
