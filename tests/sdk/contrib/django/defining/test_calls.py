"""Keys and the check of arguments follow the caller's view of a task, through decorators and middleware."""

from contextlib import contextmanager
from functools import wraps
from itertools import count

import pytest
from django.db import transaction

from orbit_sdk import App, Config, ConfigError, Debounce
from orbit_sdk.app import group
from orbit_sdk.contrib.django import OrbitBackend, task
from orbit_sdk.contrib.django.models import OutboxEntry
from orbit_sdk.contrib.django.relay import Relay
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.backend import settings_of

pytestmark = pytest.mark.django_db
REQUEST_IDS = count()


def call(*args, **kwargs):
    return args, kwargs


def sync(account, full=False, notify=True):
    return [account, full, notify]


def sync_in(session, account, full=False, notify=True):
    return [account, full, notify]


def sync_with(account, full=False, notify=True, *, session):
    return [account, full, notify]


def optional(account=0, full=False, /, **filters):
    return [account, full, filters]


def parent(context):
    with pytest.raises(TypeError, match="sync does not accept these arguments"):
        context.publish(task(sync), args=())


def injecting(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def injecting_keyword(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs["session"] = "session"
        return function(*args, **kwargs)

    return wrapper


def injecting_unreadably(function):
    return wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


def without_wraps(function):
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    wrapper.__qualname__ = function.__qualname__
    return wrapper


def naming_the_first(function):
    @wraps(function)
    def wrapper(account, *args, **kwargs):
        return function("session", account, *args, **kwargs)

    return wrapper


def taking_a_tenant(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args[1:], **kwargs)

    return wrapper


def declaring_a_default(function):
    @wraps(function)
    def wrapper(account, full=True):
        return function(account, full)

    return wrapper


def setting_a_default(function, name="full"):
    @wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault(name, True)
        return function(*args, **kwargs)

    return wrapper


@contextmanager
def restore_caller(context):
    del context.kwargs["_tenant"], context.kwargs["_request"]
    yield


class CallerBackend(OrbitBackend):
    def enqueue(self, task, args, kwargs):
        return super().enqueue(task, args, {"_tenant": "a", "_request": next(REQUEST_IDS), **kwargs})


@pytest.fixture(autouse=True)
def own_tasks(orbit, monkeypatch):
    monkeypatch.setattr(OrbitBackend, "known_tasks", {})


@pytest.fixture
def app():
    return App(Config(outbox=True))


@pytest.fixture(params=["django", "app"])
def define(request, app):
    return task if request.param == "django" else app.task


def count_tasks(orbit, results):
    Relay(orbit).run_once()
    return len({orbit.get_task(result.id).task_id for result in results})


@pytest.mark.parametrize(
    "function",
    [
        injecting(sync_in),
        transaction.atomic(injecting(sync_in)),
        injecting_keyword(sync_with),
        naming_the_first(sync_in),
        without_wraps(sync),
    ],
)
def test_equal_calls_of_a_decorated_task_run_once(orbit, app, define, function):
    calls = [call(1), call(account=1), call(1, False), call(1, notify=True), call(1, True), call(1, full=True)]

    results = define(unique=True)(function).enqueue_many(calls)
    Relay(orbit).run_once()

    assert (orbit.run_pending(app) if app.tasks else orbit.run_pending()) == 2
    assert [orbit.get_task(one.id).result for one in results] == [function(*args, **kwargs) for args, kwargs in calls]


@pytest.mark.parametrize(
    ("function", "calls"),
    [
        (injecting(sync_in), [call(1, True), call(1, True, False)]),
        (injecting_unreadably(sync_in), [call(1, True), call(1, True, False)]),
        (taking_a_tenant(sync), [call("a", 1), call("a", 1, True)]),
        (declaring_a_default(sync), [call(1), call(1, False)]),
        (setting_a_default(sync), [call(1), call(1, full=False)]),
    ],
)
def test_different_calls_of_a_decorated_task_do_not_join(orbit, define, function, calls):
    assert count_tasks(orbit, define(unique=True)(function).enqueue_many(calls)) == 2


def test_a_decorator_that_changes_no_argument_keeps_the_key(app):
    request = app.task(unique=True)(transaction.atomic(sync)).request([1, False])

    assert request.unique_key == "args:3e2eed67343e28b158879da16bcd0ee6"


@pytest.mark.parametrize("unique", [True, lambda account, full, _tenant: f"{_tenant}/{account}"])
def test_an_added_tenant_counts_and_an_ignored_request_id_does_not(orbit, settings, unique):
    options = {"MIDDLEWARE": [restore_caller], "DEFAULTS": {"ignore_in_keys": ["_request"]}}
    settings.TASKS = settings_of(f"{__name__}.CallerBackend", **options)
    syncing = task(unique=unique)(sync)

    assert count_tasks(orbit, [syncing.enqueue(1), syncing.enqueue(account=1), syncing.enqueue(1, full=False)]) == 1
    other = syncing.enqueue(1, _tenant="b")

    assert orbit.run_pending() == 2
    assert orbit.get_task(other.id).result == sync(1)


@contextmanager
def add_session(execution):
    execution.args.insert(0, "session")
    yield


def test_different_calls_do_not_join_if_middleware_moves_their_arguments(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[add_session])
    syncing = task(unique=True)(sync_in)

    results = [syncing.enqueue(1, True), syncing.enqueue(1, True, False)]
    orbit.run_pending()

    assert [orbit.get_task(result.id).result for result in results] == [[1, True, True], [1, True, False]]


def sync_pages(account, full=False, pages=10):
    return [account, full, pages]


def fetch_in(session, account, cursor=None, pages=10):
    return [account, cursor, pages]


def list_in(session, account, offset=0, notify=True):
    return [account, offset, notify]


def test_passing_a_default_by_position_equals_omitting_it_behind_middleware(orbit, settings):
    settings.TASKS = settings_of(MIDDLEWARE=[restore_caller])
    calls = [call(1), call(1, False), call(1, False, 10)]
    app_task = App(Config(middleware=[restore_caller])).task(unique=True)(sync_pages)

    assert count_tasks(orbit, task(unique=True)(sync_pages).enqueue_many(calls)) == 1
    assert {app_task.request(*one).unique_key for one in calls} == {"args:3e2eed67343e28b158879da16bcd0ee6"}


@pytest.mark.parametrize(("function", "value"), [(fetch_in, None), (list_in, 0)])
def test_a_default_that_suits_a_later_parameter_counts_behind_middleware(orbit, settings, function, value):
    settings.TASKS = settings_of(MIDDLEWARE=[add_session])

    assert count_tasks(orbit, task(unique=True)(function).enqueue_many([call(1, 5), call(1, 5, value)])) == 2


def test_an_ignored_parameter_may_be_passed_by_position(orbit, define):
    syncing = define(unique=True, ignore_in_keys=["full"])(sync)

    assert count_tasks(orbit, syncing.enqueue_many([call(1), call(1, True), call(1, full=True), call(2)])) == 2


@pytest.mark.parametrize("names", ["_request", ["_caller.request"]])
def test_only_names_of_arguments_can_be_ignored(app, names):
    with pytest.raises(ConfigError, match="ignore_in_keys must be a list of the names"):
        app.task(ignore_in_keys=names)(sync)


def test_key_functions_get_the_same_values_however_a_call_is_written(orbit, define):
    def key(pk, full):
        return f"{pk}/{full}"

    syncing = define(key=key, resource_key=key, fairness_key=key, debounce=Debounce(key, 5))(injecting(sync_in))
    results = syncing.enqueue_many([call(1), call(account=2), call(full=True, account=3)])
    Relay(orbit).run_once()

    keys = ["1/False", "2/False", "3/True"]
    assert [orbit.get_task(one.id).resource_key for one in results] == keys
    assert sorted(OutboxEntry.objects.values_list("key", flat=True)) == keys


def test_schedules_and_flows_see_through_a_decorator(orbit, app):
    @app.task(schedule="0 3 * * *", resource_key=lambda span: str(span[0]))
    @injecting
    def report(session, span: tuple = (1, 2)):
        return isinstance(span, tuple)

    flow = group(report.s(), report.s((3, 4))).delay()
    Relay(orbit).run_once()
    orbit.run_pending(app)

    assert flow.get(0) == [True, True]
    assert report.request().resource_key == "1"


@pytest.mark.parametrize("function", [sync, transaction.atomic(sync), injecting(sync_in), declaring_a_default(sync)])
def test_arguments_that_cannot_fit_are_refused_and_nothing_is_enqueued(define, function):
    syncing = define(function)
    for args, kwargs in [call(), call(1, 2, 3, 4), call(1, ful=True), call(1, account=1)]:
        with pytest.raises(TypeError, match="argument"):
            (syncing.enqueue if define is task else syncing.delay)(*args, **kwargs)
        with pytest.raises(TypeError, match=r"calls\[1\]"):
            syncing.enqueue_many([call(1), (args, kwargs)])

    assert not OutboxEntry.objects.exists()


def test_the_arguments_of_a_child_are_checked(orbit):
    result = task(takes_context=True)(parent).enqueue()
    orbit.run_pending()

    assert orbit.get_task(result.id).state == "SUCCEEDED"


@pytest.mark.parametrize(
    ("function", "args", "kwargs"),
    [
        (injecting_unreadably(sync_in), [1], {}),
        (taking_a_tenant(sync), ["a", 1, 2, 3], {}),
        (setting_a_default(sync, "account"), [], {}),
        (optional, [], {"account": 1}),
    ],
)
def test_a_call_that_only_seems_not_to_fit_runs(orbit, function, args, kwargs):
    result = task(function).enqueue(*args, **kwargs)
    orbit.run_pending()

    assert orbit.get_task(result.id).result == function(*args, **kwargs)
