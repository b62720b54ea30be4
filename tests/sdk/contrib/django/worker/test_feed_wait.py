"""The request that waits for a quiet feed."""

from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from orbit_sdk.contrib.django.worker import feed_wait
from orbit_sdk.errors import ConnectionLost


@pytest.fixture(autouse=True)
def long_wait(monkeypatch):
    monkeypatch.setattr(feed_wait, "WAIT_SECONDS", 3600)


def test_one_request_serves_every_round_until_it_is_answered_or_overdue():
    pages = SimpleQueue()
    client = Mock(events=Mock(side_effect=lambda **_: pages.get()))
    waiting = feed_wait.FeedWait(client, "cursor")

    assert [waiting.is_pending_after(seconds) for seconds in (0, 0.01, 3600)] == [True, True, False]
    pages.put("page")

    assert not waiting.is_pending_after(60)
    assert (waiting.answer(), client.events.call_count) == (("page", False), 1)


def test_an_error_reaches_the_job():
    waiting = feed_wait.FeedWait(Mock(events=Mock(side_effect=ConnectionLost("refused"))), "")

    with pytest.raises(ConnectionLost):
        waiting.answer()
