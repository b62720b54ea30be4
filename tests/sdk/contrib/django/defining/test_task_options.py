"""The options of Django tasks and App tasks: what reaches Orbit, what is refused, and what the settings add."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from django.core.checks import run_checks
from django.tasks import task as django_task
from django.test import override_settings

from orbit_sdk import App, Config, Debounce, RetryPolicy
from orbit_sdk.app import chain
from orbit_sdk.contrib.django import task
from orbit_sdk.contrib.django.backend import OrbitBackend
from orbit_sdk.contrib.django.compat import InvalidTaskError, Task, task_backends
from orbit_sdk.contrib.django.defining.options import options_of
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.errors import ConfigError
from orbit_sdk.tasks import options as task_options
from orbit_sdk.tasks import schedule_option
from orbit_sdk.testing import orbit_in_memory
from tasks_app import limits as server_limits
from tests.support.sdk.backend import sent, settings_of

pytestmark = pytest.mark.django_db


def ship(order, express=False):
    return order


def purge():
    return None


async def poll():
    return None


@pytest.fixture(autouse=True)
def orbit():
    known = OrbitBackend.known_tasks.copy()
    OrbitBackend.known_tasks.clear()
    with orbit_in_memory() as orbit, override_settings(TASKS=settings_of()):
        orbit.create_queue("email")
        yield orbit
    OrbitBackend.known_tasks.clear()
    OrbitBackend.known_tasks.update(known)


@contextmanager
def configured(**options) -> Iterator[None]:
    with override_settings(TASKS=settings_of(**options)):
        yield


class DjangoTasks:
    error = InvalidTaskError

    def __init__(self, orbit):
        self.orbit = orbit

    def define(self, function, **options):
        return task(**options)(function)

    def submit(self, defined, args=(), kwargs=None, *, delay=None, **options):
        run_after = None if delay is None else datetime.now(UTC) + delay
        result = defined.using(run_after=run_after, **options).enqueue(*args, **(kwargs or {}))
        return self.orbit.get_task(sent(self.orbit, result))


class AppTasks:
    error = ConfigError

    def __init__(self, orbit):
        self.app = App(Config(default_queue="email"))

    def define(self, function, **options):
        return self.app.task(**options)(function)

    def submit(self, defined, args=(), kwargs=None, **options):
        return defined.apply_async(args, kwargs, **options).task()


@pytest.fixture(params=[DjangoTasks, AppTasks])
def kind(request, orbit):
    return request.param(orbit)


@pytest.fixture(autouse=True)
def no_time_passes_in_the_outbox(monkeypatch):
    monkeypatch.setattr("orbit_sdk.testing.simulation.store.Store._time_since", lambda store, real_time: timedelta(0))


def lifetime(row):
    return row.deadline_at - row.created_at


def messages(check_id):
    return [found.msg for found in run_checks() if found.id == check_id]


@pytest.mark.smoke
def test_the_options_of_the_decorator_reach_orbit(kind):
    policy = RetryPolicy.safe(5, initial_backoff_ms=7_000)
    defined = kind.define(ship, retry=policy, timeout=1.5, expires_in=timedelta(hours=1), resource_key="printer")

    row = kind.submit(defined, (1,))

    assert (row.retry["max_attempts"], row.retry["initial_backoff_ms"]) == (5, 7_000)
    assert (row.attempt_timeout_ms, lifetime(row), row.resource_key) == (1_500, timedelta(hours=1), "printer")


def test_a_call_replaces_only_the_options_that_it_sets(kind):
    defined = kind.define(ship, retry=5, retry_on=OSError, timeout=30, expires_in=60)

    row = kind.submit(defined, (1,), retry=RetryPolicy.never(), timeout=timedelta(seconds=2), resource_key="disk")

    assert (row.retry["max_attempts"], row.attempt_timeout_ms, row.resource_key) == (1, 2_000, "disk")
    assert lifetime(row) == timedelta(seconds=60)


def test_steps_imply_safe_retries(kind):
    assert kind.submit(kind.define(purge, steps=True)).retry["mode"] == "SAFE"
    assert kind.submit(kind.define(ship, steps=True, retry=7), (1,)).retry["max_attempts"] == 7


def test_keys_can_be_functions_of_the_arguments(kind):
    defined = kind.define(
        ship, key=lambda order, **_: f"ship-{order}", resource_key=lambda order, express: f"{order}/{express}"
    )

    first, again, other = (kind.submit(defined, (order,), {"express": True}) for order in (1, 1, 2))

    assert first.task_id == again.task_id != other.task_id
    assert (first.resource_key, other.resource_key) == ("1/True", "2/True")


@pytest.mark.parametrize("name", ["key", "resource_key", "fairness_key", "unique"])
def test_a_wrong_key_function_enqueues_nothing(kind, orbit, name):
    for function in (lambda order: order, lambda order: None, lambda order: "x" * 129, lambda: "no arguments"):
        defined = type(kind)(orbit).define(ship, **{name: function})
        with pytest.raises(kind.error, match=f"the {name} function"):
            kind.submit(defined, (1,))

    assert not OutboxEntry.objects.exists() and orbit.run_pending() == 0


def test_a_wrong_debounce_key_function_enqueues_nothing(kind, orbit):
    for function in (lambda order: order, lambda order: None, lambda order: "x" * 129, lambda: "no arguments"):
        defined = type(kind)(orbit).define(ship, debounce=Debounce(function, 5))
        with pytest.raises(kind.error, match="the debounce.key function"):
            kind.submit(defined, (1,))

    assert not OutboxEntry.objects.exists() and not list(orbit.list_tasks())


def test_a_call_can_replace_the_fairness_key_and_the_debounce(kind):
    defined = kind.define(ship, fairness_key=lambda order: f"shop-{order}", debounce=Debounce(str, 5))

    rows = kind.submit(defined, (1,)), kind.submit(defined, (2,), fairness_key="vip", debounce=Debounce("k", 60))

    found = [(row.fairness_key, (row.available_at - row.created_at).total_seconds()) for row in rows]
    assert found == [("shop-1", 5), ("vip", 60)]


def test_a_debounced_task_cannot_be_delayed(kind, orbit):
    defined = kind.define(purge, debounce=Debounce("all", 5))

    with pytest.raises(kind.error, match="debounce .* cannot be combined with delay or run_after"):
        kind.submit(defined, delay=timedelta(minutes=1))

    assert not OutboxEntry.objects.exists() and not list(orbit.list_tasks())


WRONG_VALUES = {
    "retry": [0, 101, True, "3", RetryPolicy.safe(0), RetryPolicy.safe(multiplier=11)],
    "retry_on": ["OSError", OSError(), (OSError, int)],
    "timeout": [0, 0.05, "30", True, float("nan"), float("inf"), 10**400, timedelta(days=2)],
    "expires_in": [0, -1, timedelta(days=3_651)],
    "key": ["", "with space", 7, poll],
    "resource_key": ["", " padded", 7],
    "fairness_key": ["", " padded", 7, "x" * 129, "a\nb", poll],
    "debounce": [5, "key", {"key": "k", "wait_ms": 5}],
    "unique": ["", 1, ["order"], "x" * 129, poll],
    "process": ["false"],
    "steps": ["yes"],
    "on_settled": [purge, 7],
    "aliases": ["old.name", [""], [7]],
    "schedule": [60, "", timedelta(0), timedelta(days=367), "0 3 * *", "61 * * * *", "0 0 30 2 *"],
    "timezone": ["Mars/Olympus", "", "Europe", "localtime", 1],
}


@pytest.mark.parametrize("name", WRONG_VALUES)
def test_a_wrong_value_is_refused_at_the_definition(kind, name):
    for value in WRONG_VALUES[name]:
        with pytest.raises(kind.error, match=rf"purge.*: .*{name}\b.* (must|cannot|is not|never)"):
            kind.define(purge, **{name: value})


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (purge, {"retry_on": OSError}, "retry_on needs retry"),
        (purge, {"debounce": Debounce("k", 60), "expires_in": 60}, "expires_in .* must be longer than that wait"),
        (purge, {"debounce": Debounce("k", 0.4), "expires_in": 0.2}, r"longer than that wait \(0.4 seconds\)"),
        (purge, {"debounce": Debounce("k", 5), "unique": True}, "unique cannot be combined with debounce"),
        (purge, {"timezone": "Asia/Tokyo"}, "timezone needs schedule"),
        (purge, {"process": True, "steps": True}, "process cannot be combined with steps"),
        (poll, {"process": True}, "process cannot be used with an async function"),
        (ship, {"schedule": "0 3 * * *"}, "schedule needs a function .* 'order'"),
    ],
)
def test_contradicting_options_are_refused_at_the_definition(kind, function, options, message):
    with pytest.raises(kind.error, match=message):
        kind.define(function, **options)


def test_an_unknown_option_is_refused_with_the_valid_ones(kind):
    with pytest.raises(TypeError, match="'time_limit'. Valid options are .*priority.*timeout.*schedule"):
        kind.define(purge, time_limit=3)
    with pytest.raises(TypeError, match="'countdown'. Valid options are .*priority.*timeout"):
        kind.submit(kind.define(purge), countdown=3)


def test_the_decorator_of_django_takes_the_options_too():

    assert options_of(django_task(timeout=5)(purge)).timeout == timedelta(seconds=5)
    with pytest.raises(TypeError, match="'time_limit'. Valid options are .*timeout"):
        django_task(time_limit=5)(purge)


def test_a_call_cannot_set_what_workers_read_from_the_definition(kind):
    defined = kind.define(purge, retry=2)
    options = {"retry_on": OSError, "process": True, "steps": True, "aliases": ["a"], "schedule": "* * * * *"}

    for name, value in {**options, "timezone": "UTC", "on_settled": "a"}.items():
        with pytest.raises(kind.error, match=f"{name} cannot be set for one call"):
            kind.submit(defined, **{name: value})


def test_a_task_that_would_expire_before_its_start_is_refused_at_the_call(kind):
    defined = kind.define(purge, expires_in=60)

    with pytest.raises(kind.error, match="expires_in .* must be longer"):
        kind.submit(defined, delay=timedelta(minutes=2))

    assert not OutboxEntry.objects.exists()
    assert kind.submit(defined, delay=timedelta(seconds=30)).state == "SCHEDULED"


def test_a_task_can_start_ten_years_ahead(kind):
    assert kind.submit(kind.define(purge), delay=timedelta(days=3_649)).state == "SCHEDULED"


def test_the_ranges_are_those_of_the_server():
    timeouts = [limit // timedelta(milliseconds=1) for limit in (task_options.TIMEOUT_MIN, task_options.TIMEOUT_MAX)]

    assert timeouts == [server_limits.ATTEMPT_TIMEOUT_MS_MIN, server_limits.ATTEMPT_TIMEOUT_MS_MAX]
    assert schedule_option.INTERVAL_MAX == timedelta(milliseconds=server_limits.PLAN_INTERVAL_MS_MAX)


def test_the_parts_of_a_flow_keep_their_options(orbit):
    app = App(Config(default_queue="email"))

    @app.task(timeout=5, expires_in=60, resource_key=lambda order: f"order-{order}")
    def pack(ctx, order):
        return ctx.task.task_id

    handle = chain(pack.s(1)).apply_async(expires_in=3_600)
    orbit.run_pending(app.worker())
    row = orbit.get_task(handle.get(timeout=1))

    assert (row.attempt_timeout_ms, lifetime(row), row.resource_key) == (5_000, timedelta(seconds=60), "order-1")
    with pytest.raises(ConfigError, match="resource_key function needs all arguments"):
        chain(pack.s(1), pack.s()).delay()


# -- Settings


def test_the_decorator_wins_over_task_options_which_win_over_defaults(orbit):
    defaults = {"timeout": 600, "retry": 2, "expires_in": 900}
    with configured(DEFAULTS=defaults, TASK_OPTIONS={"tests.*": {"retry": 3, "timeout": 60}, "other.*": {"retry": 9}}):
        row = DjangoTasks(orbit).submit(task(timeout=5)(purge))

    assert (row.attempt_timeout_ms, row.retry["max_attempts"], lifetime(row)) == (5_000, 3, timedelta(seconds=900))


def test_the_full_name_wins_over_patterns_and_a_longer_pattern_over_a_shorter_one():
    by_pattern = {
        "*": {"retry": 1, "timeout": 1, "expires_in": 1},
        f"{__name__}.purge": {"retry": 3},
        f"{__name__}.purge*": {"retry": 2, "timeout": 2},
    }
    with configured(TASK_OPTIONS=by_pattern):
        options = options_of(task(purge))

    assert (options.retry.max_attempts, options.timeout.seconds, options.expires_in.seconds) == (3, 2, 1)


def test_the_settings_apply_to_tasks_that_are_defined_without_orbit(orbit):
    with configured(TASK_OPTIONS={"*.purge": {"retry": 4}}):
        plain = Task(func=purge, priority=0, backend="default", queue_name="default", run_after=None)
        decorated = django_task(purge)
        results = [task_backends["default"].enqueue(one, (), {}) for one in (plain, decorated)]

        assert [orbit.get_task(sent(orbit, result)).retry["max_attempts"] for result in results] == [4, 4]


def test_a_default_is_left_out_for_a_task_that_cannot_use_it():
    with configured(DEFAULTS={"retry_on": OSError, "process": True, "timezone": "Asia/Tokyo"}):
        unsuited = options_of(task(poll))
        with_steps = options_of(task(ship, steps=True))
        suited = options_of(task(purge, retry=2, schedule="0 3 * * *"))

    assert unsuited.given() == {} and with_steps.process is None
    assert (suited.retry_on, suited.process, suited.timezone) == ((OSError,), True, "Asia/Tokyo")


def test_retry_on_can_rely_on_a_retry_from_the_settings():
    with configured(DEFAULTS={"retry": 3}):
        assert options_of(task(purge, retry_on=[OSError])).retry_on == (OSError,)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"DEFAULTS": {"timeout": "long"}}, "DEFAULTS: timeout must be"),
        ({"DEFAULTS": {"retries": 3}}, "DEFAULTS: unknown option 'retries'. Valid options are retry, "),
        ({"DEFAULTS": {"key": "one"}}, "DEFAULTS: key cannot be set here"),
        ({"DEFAULTS": ["retry"]}, "DEFAULTS must be a dict"),
        ({"TASK_OPTIONS": ["*"]}, "TASK_OPTIONS must be a dict"),
        ({"TASK_OPTIONS": {"*": 3}}, "TASK_OPTIONS['*'] must be a dict"),
        ({"TASK_OPTIONS": {"*": {"aliases": ["old"]}}}, "TASK_OPTIONS['*']: aliases cannot be set here"),
    ],
)
def test_a_wrong_setting_is_reported_by_check_and_by_enqueue(options, message):
    with configured(**options):
        defined = task(purge)

        (reported,) = messages("orbit_sdk.E001")
        with pytest.raises(ConfigError) as raised:
            defined.enqueue()

    assert message in reported and message in str(raised.value)


def test_check_reports_names_in_the_settings_that_refer_to_no_task():
    with configured(TASK_OPTIONS={"*.purge": {"on_settled": "shop.nothing"}, "wagtial.*": {"retry": 3}}):
        task(purge)

        (unknown,), (unused,) = messages("orbit_sdk.E002"), messages("orbit_sdk.W012")

    assert "'shop.nothing'" in unknown and "'wagtial.*'" in unused


def shipped(order, outcome, result=None):
    return order


def without_outcome(order):
    return order


def without_order(outcome):
    return outcome


def with_context(context, number, *, outcome):
    return number


@pytest.mark.parametrize(
    ("follower", "problem"),
    [
        (shipped, None),
        (with_context, None),
        (without_outcome, "without_outcome(order) cannot"),
        (without_order, "ship(order, express=False)"),
        (purge, "purge()"),
    ],
)
def test_check_reports_an_on_settled_task_that_cannot_take_the_arguments(follower, problem):
    task(on_settled=task(takes_context=follower is with_context)(follower))(ship)

    assert [problem in message for message in messages("orbit_sdk.W014")] == ([] if problem is None else [True])


def test_a_priority_that_is_no_number_is_named():
    with pytest.raises(InvalidTaskError, match="priority must be a whole number from -100 to 100, not 'high'"):
        task(priority="high")(purge)


def test_middleware_that_returns_no_context_manager_is_named(orbit):
    with configured(MIDDLEWARE=[f"{__name__}.ship"]):
        result = task(purge).enqueue()
        orbit.run_pending()

        message = orbit.get_task(result.id).error.message
        assert "MIDDLEWARE[0]" in message and "not a context manager" in message
