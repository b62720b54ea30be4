"""Outbound calls identify Orbit, and webhooks wait as long as `Retry-After` asks."""

import dataclasses
import time
from collections.abc import Iterator
from email.utils import formatdate
from ipaddress import ip_network

import pytest

from tasks_app.contract.version import VERSION
from tasks_app.outbound import call_once
from tests.support.domain.webhooks import deliver_due, end, make, time_passes
from tests.support.receiver import Receiver
from tests.tasks_app.factories import Tenant

NOON = "Tue, 01 Dec 2020 12:00:00 GMT"
HOUR_MS = 3_600_000


@pytest.fixture
def receiver(settings) -> Iterator[Receiver]:
    settings.ORBIT = dataclasses.replace(settings.ORBIT, webhook_networks=(ip_network("127.0.0.0/8"),))
    with Receiver() as one:
        yield one


def asked_delay_ms(receiver: Receiver, headers: dict[str, str]) -> int:
    receiver.answers, receiver.answer_headers = [429], headers
    return call_once("POST", receiver.url, timeout_ms=10_000, body_bytes_max=100, content=b"{}").retry_after_ms


@pytest.mark.parametrize(
    ("value", "ms"),
    [
        ("120", 120_000),
        ("86400", HOUR_MS),
        pytest.param("9" * 5000, HOUR_MS, id="5000 digits"),
        ("Tue, 01 Dec 2020 12:10:00 GMT", 600_000),
        ("Tuesday, 01-Dec-20 12:10:00 GMT", 600_000),
        ("Tue Dec  1 12:10:00 2020", 600_000),
        ("Fri, 31 Dec 9999 23:59:59 GMT", HOUR_MS),
        ("Tue, 01 Dec 2020 11:00:00 GMT", 0),
        ("Tue, 01 Dec 99999999999999999999 12:00:00 GMT", 0),
        ("-5", 0),
        ("nan", 0),
        ("²", 0),
        ("", 0),
    ],
)
def test_retry_after_is_seconds_or_a_date_and_is_bounded(receiver: Receiver, value: str, ms: int):
    assert asked_delay_ms(receiver, {"Retry-After": value, "Date": NOON}) == ms


def test_a_date_is_compared_with_the_local_clock_if_the_response_has_no_date(receiver: Receiver):
    retry_at = int(time.time()) + 600
    in_ten_minutes = formatdate(retry_at, usegmt=True)
    delay_ms = asked_delay_ms(receiver, {"Retry-After": in_ten_minutes})
    assert int((retry_at - time.time()) * 1000) <= delay_ms <= 600_000


@pytest.mark.smoke
def test_a_webhook_identifies_orbit_and_waits_for_retry_after(tenant: Tenant, receiver: Receiver):
    make(tenant, receiver.url)
    end(tenant)
    receiver.answers, receiver.answer_headers = [429], {"Retry-After": "1200"}
    deliver_due()
    time_passes(1000)
    assert deliver_due() == 0
    time_passes(200)
    deliver_due()
    assert [one.headers["user-agent"] for one in receiver.got] == [f"orbit/{VERSION}"] * 2
