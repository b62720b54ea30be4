"""The health checks of a worker command, and the pulse that feeds them."""

import math
import socket
import time

import pytest

from orbit_sdk import ConfigError, OrbitError
from orbit_sdk.worker.reporting.pulse import Beat, Pulse
from orbit_sdk.worker.supervision.health import Health, parse_address, serving_health


@pytest.mark.smoke
def test_a_command_is_live_but_not_ready_during_its_startup_and_an_outage():
    health = Health()
    assert (health.liveness_problems(), health.readiness_problems()) == ([], ["the command is starting or stopping"])

    with health.watching(worker=True, relay=True):
        health.record_beat(Beat(is_connected=False, running=0, lease_seconds=30, timeout_seconds=0))
        health.record_round(OrbitError("refused"))

        assert health.liveness_problems() == []
        assert health.readiness_problems() == [
            "the worker is not connected to a node",
            "the relay cannot send the outbox",
        ]


def test_a_later_timeout_is_reported_before_its_handler_starts():
    before = time.monotonic()
    beats = []
    pulse = Pulse(beats.append)

    for attempt_id, timeout in [("a", 600), ("b", 5), ("c", math.inf), ("d", math.inf)]:
        pulse.begin(attempt_id, timeout)

    limited, unlimited = (beat.timeout_seconds for beat in beats)
    assert 600 - (time.monotonic() - before) <= limited <= 601  # the pulse adds a margin of one second
    assert unlimited == math.inf


@pytest.mark.parametrize("overlap", [False, True])
def test_the_timeout_of_an_attempt_that_has_ended_is_withdrawn(overlap):
    beats = []
    pulse = Pulse(beats.append)
    events = [lambda: pulse.end("unlimited"), lambda: pulse.begin("limited", 5)]

    pulse.begin("unlimited", math.inf)
    for event in reversed(events) if overlap else events:
        event()

    assert beats[-1].timeout_seconds <= 6


@pytest.mark.parametrize(("address", "host"), [("81", ""), (":81", ""), ("web:81", "web"), ("[::1]:81", "::1")])
def test_the_host_of_an_address_is_optional(address, host):
    assert parse_address(address) == (host, 81)


@pytest.mark.parametrize("address", ["", "0", "65536", "web", "$PORT", "²"])
def test_an_address_without_a_valid_port_is_refused(address):
    with pytest.raises(ConfigError, match="--health-addr must be"):
        parse_address(address)


def test_an_address_in_use_is_a_configuration_error():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(ConfigError, match="--health-addr: cannot listen"), serving_health(address):
            pass
