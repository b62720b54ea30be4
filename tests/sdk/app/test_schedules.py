"""Schedules in code, without a server: validation, the in-memory Orbit, and a sync that fails."""

import json
import logging
import threading
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from orbit_sdk import App, Config, ConfigError, Credentials, OrbitClient, SubmitTask
from orbit_sdk.app.schedules import app_schedules, app_source, declared_tasks
from orbit_sdk.contract import cron
from orbit_sdk.encoding.wire import Request, Response
from orbit_sdk.errors import ConnectionLost
from orbit_sdk.tasks import schedules
from orbit_sdk.testing import orbit_in_memory
from tasks_app.domain.plans.schedule import BadSchedule, Cron

EXPRESSIONS = [
    *("0 3 * * *", "@daily", "@Weekly", "@reboot", "0 0 * * fri-mon", "0 0 ? nov-feb/2 Monday", "0 0 L * *"),
    *(
        "",
        "* * * *",
        "* * * * * *",
        "60 * * * *",
        "0 0 30 2 *",
        "*/0 * * * *",
        "0 0 * * 8",
        "0\t0 * * 7\n",
        "０ * * * *",
    ),
    "0," * 50 + "0 * * * *",
]
first_app, second_app = App(), App()


def reason(check: Any, *args: str) -> str | None:
    try:
        check(*args)
    except (ValueError, BadSchedule) as error:
        return str(error)
    return None


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_sdk_and_server_agree_on_cron_expressions(expression: str) -> None:
    assert reason(cron.check_cron, expression) == reason(Cron, expression, "UTC")


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "europe/berlin", "Europe", "localtime", "Factory", ""])
def test_sdk_and_server_agree_on_time_zones(zone: str) -> None:
    assert cron.is_time_zone(zone) == (reason(Cron, "@daily", zone) is None)


@pytest.mark.parametrize(
    "options",
    [{"schedule": "0 25 * * *"}, {"schedule": timedelta(days=367)}, {"timezone": "Factory", "schedule": "@daily"}],
)
def test_a_schedule_that_orbit_would_refuse_is_an_error_at_import(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(options))):
        App().task(name="purge", **options)(lambda: None)


def test_two_apps_of_one_module_own_different_plans() -> None:
    assert app_source(first_app, __name__) == f"{__name__}:first_app:default"
    assert app_source(second_app, __name__) == f"{__name__}:second_app:default"
    assert app_source(App(Config(schedule_source="reports")), __name__) == "reports"


@pytest.mark.parametrize("zone", ["Asia/Shanghai", "asia/shanghai", "utc"])
def test_advancing_the_in_memory_clock_fires_each_skipped_time_once(zone: str) -> None:
    app, ran = App(), []
    app.task(name="nightly", schedule="0 3 * * *", timezone=zone)(lambda: ran.append("nightly"))
    app.task(name="often", schedule=timedelta(hours=10))(lambda: ran.append("often"))
    with orbit_in_memory() as orbit:
        assert orbit.run_pending(app) == 0
        for _ in range(3):
            orbit.advance(24 * 3600)
            orbit.run_pending(app)
        assert orbit.run_pending(app) == 0
    assert (ran.count("nightly"), ran.count("often")) == (3, 7)


class FailsTwice:
    """A transport that fails two requests, answers the third, and then stops the sync."""

    def __init__(self, failure: tuple[int, str] | None) -> None:
        self.failure = failure
        self.bodies: list[Any] = []
        self.stopping = threading.Event()

    def send(self, request: Request, *, timeout: float) -> Response:
        self.bodies.append(json.loads(request.body or b""))
        lists: dict[str, Any] = dict.fromkeys(("created", "updated", "removed", "conflicts"), ())
        status, members = 200, {"data": {"sync": {"in_effect": True, **lists}}}
        if len(self.bodies) > 2:
            self.stopping.set()
        elif self.failure is None:
            raise ConnectionLost("connection refused")
        else:
            status, members = self.failure[0], {"error": {"code": self.failure[1], "message": "refused"}}
        body = json.dumps({"request_id": f"{len(self.bodies):032x}", **members}).encode()
        return Response(status, {"content-type": "application/json"}, body)

    def close(self) -> None:
        """There is nothing to close."""


@pytest.mark.parametrize("has_schedules", [True, False])
@pytest.mark.parametrize(
    ("failure", "explanation"),
    [(None, "connection refused"), ((403, "PERMISSION_DENIED"), "plans:manage")],
)
def test_a_failed_sync_is_retried_and_logged_once_if_there_are_schedules(
    failure: tuple[int, str] | None,
    explanation: str,
    has_schedules: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    transport = FailsTwice(failure)
    monkeypatch.setattr(OrbitClient, "_http_transport", lambda self, credentials: transport)
    monkeypatch.setattr(schedules, "SYNC_SECONDS", 0)
    monkeypatch.setattr(schedules, "RETRY_SECONDS", 0)
    found = [schedules.TaskPlan("purge", "@daily", "UTC", SubmitTask("a" * 32, "purge", {}))] if has_schedules else []

    with caplog.at_level(logging.INFO, "orbit_sdk.schedules"):
        schedules.ScheduleSync(Credentials("http://orbit.invalid", "token"), "shop", lambda: found).run(
            transport.stopping
        )

    assert [body["stopping"] for body in transport.bodies] == [False, False, False, True]
    assert [record.levelname for record in caplog.records] == (["ERROR", "INFO"] if has_schedules else [])
    assert (explanation in caplog.text) == has_schedules


def test_a_removed_schedule_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    sync = schedules.ScheduleSync(Credentials("http://orbit.invalid", "token"), "shop", list)

    sync._log_result(SimpleNamespace(created=[], updated=[], removed=["purge"], conflicts=[], in_effect=True))

    assert [(record.levelname, "purge was removed" in record.message) for record in caplog.records] == [
        ("WARNING", True)
    ]


def test_a_sync_has_the_aliases_of_tasks_and_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    transport, app = FailsTwice((403, "PERMISSION_DENIED")), App()
    app.task(name="clean", schedule="@daily", aliases=["purge"], queue="a" * 32)(lambda: None)
    with orbit_in_memory():
        found = app_schedules(app)
    monkeypatch.setattr(OrbitClient, "_http_transport", lambda self, credentials: transport)
    monkeypatch.setattr(schedules, "SYNC_SECONDS", 0)

    schedules.ScheduleSync(
        Credentials("http://orbit.invalid", "token"), "shop", lambda: found, declared_tasks(app)
    ).run(transport.stopping)

    assert transport.bodies[0]["tasks"] == [{"handler": "clean", "queue": "a" * 32, "aliases": ["purge"]}]
    assert transport.bodies[0]["plans"][0]["aliases"] == ["purge", "clean@v1", "purge@v1"]
