"""What the callers of Celery get: system checks, sending, control commands and the `celery` program."""

import json
import subprocess
from contextlib import ExitStack

import pytest

from orbit_sdk.contrib.django.checks.project import check_celery_app
from tests.support.sdk import celery_senders
from tests.support.sdk.celery_project import celery_project
from tests.support.sdk.node_project import SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.database, pytest.mark.timeout(600)]
OTHER_BROKER = "memory://user:secret@/"


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("callers")
    (folder / "early.py").write_text(celery_senders.EARLY)
    (folder / "late.py").write_text(celery_senders.LATE)
    with ExitStack() as stack:
        yield celery_project(folder, stack, tasks=celery_senders.TASKS, settings=celery_senders.SETTINGS)


@pytest.fixture(scope="module")
def process(project):
    return project.web()


@pytest.fixture
def web(process):
    assert process("clear()") is None
    return process


def run(project, *arguments):
    process = project.popen(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    output, _ = process.communicate(timeout=SECONDS)
    return process.returncode, output


# -- System checks


@pytest.mark.parametrize(
    ("given", "code", "words"),
    [
        ("django={'TASKS': {}}", "E001", "OrbitBackend"),
        ("name='missing'", "E002", "CELERY_APP"),
        ("name=3", "E002", "CELERY_APP"),
        ("django={'DATABASE_ROUTERS': [WithoutCelery()]}", "E003", "routers"),
        ("task={'name': 'x' * 300}", "E004", "task"),
        ("task_routes={'one': {'queue': ' padded'}}", "E004", "queue"),
        ("task={'orbit': {'steps': True}}", "E005", "steps"),
        ("task={'orbit': True}", "E005", "dictionary"),
        ("task={'orbit': {'atomic': 'missing'}}", "E005", "DATABASES"),
        ("task={'orbit': {'reconcile': 'jobs.missing'}}", "E005", "reconcile"),
        ("task={'rate_limit': '1/day'}", "E006", "1/day"),
        ("broker_transport_options={'priority_order': 'up'}", "E007", "priority_order"),
        ("task={'priority': 3}", "E007", "priority_order"),
        ("task_default_priority=5", "E007", "priority_order"),
        ("task_routes={'one': {'priority': 3}}", "E007", "priority_order"),
        ("result_backend='rpc://'", "E010", "django-celery-results"),
        ("task_protocol=1", "E011", "task_protocol"),
        ("task_queues=[Broadcast('everyone')]", "E012", "everyone"),
        ("prepare=lambda app: app.steps['worker'].add(Step)", "E013", "jobs.tasks.Step"),
        ("task={'Request': 'own:Request'}", "E014", "Request of one"),
        ("task={'Strategy': lambda *_: None}", "E015", "Strategy of one"),
        ("prepare=lambda app: setattr(app, 'control_cls', 'own:Control')", "E016", "control class"),
        ("worker_direct=True", "E017", "-Q"),
        ("beat_enable_remote_control=True", "E018", "beat_enable_remote_control"),
        (f"broker_url='{OTHER_BROKER}'", "W001", "orbit://"),
        (f"broker_write_url='{OTHER_BROKER}'", "W001", "broker_write_url"),
        (f"environ=dict(CELERY_BROKER_URL='{OTHER_BROKER}')", "W001", "environment variable CELERY_BROKER_URL"),
        ("broker_transport='memory'", "W001", "broker_transport"),
        ("worker_prefetch_multiplier=1", "W002", "short tasks"),
        ("worker_lost_wait=1", "W002", "worker_lost_wait"),
        ("broker_password='secret'", "W003", "broker_password"),
        (f"broker_read_url='{OTHER_BROKER}'", "W003", "broker_read_url"),
        ("broker_transport_options={'visibility_timeout': 1}", "W003", "visibility_timeout"),
        ("broker_transport_options={'priority_steps': [0, 9]}", "W003", "priority_order to 'redis'"),
        ("task_queue_max_priority=9", "W003", "priority_order to 'rabbitmq'"),
        ("task_queues=[Queue('q', queue_arguments={'x-message-ttl': 1})]", "W003", "x-message-ttl"),
        ("task_send_sent_event=True", "W004", "task_send_sent_event"),
        ("worker_send_task_events=True", "W004", "worker_send_task_events"),
        ("task={'atomic': True}", "W006", "orbit={'atomic'"),
        ("task={'retry': 3}", "W006", "orbit={'retry'"),
        ("task_annotations={'onne': {'orbit': {'atomic': True}}}", "W006", "onne"),
    ],
)
def test_a_check_names_each_difference(process, given, code, words):
    [(found, is_error, text)] = process(f"check({given})")

    assert (found, is_error) == (code, code.startswith("E"))
    assert words in text
    assert "secret" not in text


def test_the_broker_without_its_app_is_an_error(settings):
    assert list(check_celery_app(None)) == []
    settings.CELERY_BROKER_URL = "orbit://"

    assert [error.id for error in check_celery_app(None)] == ["orbit_sdk.E004"]


def test_a_receiver_of_an_unsent_signal_gets_a_warning(process):
    assert [code for code, *_ in process("check_with_receiver(signals.task_unknown)")] == ["W005"]


@pytest.mark.parametrize(
    "given",
    [
        "worker_prefetch_multiplier=4, worker_hijack_root_logger=False, task_acks_late=True",
        "broker_url=['orbit://']",
        "imports=['installed_only_for_workers']",
        "task_always_eager=True, broker_url='memory://', result_backend='rpc://'",
    ],
)
def test_checks_accept(process, given):
    assert process(f"check({given})") == []


@pytest.mark.parametrize("given", ["task_always_eager=True", "broker_url='memory://'"])
def test_errors_are_warnings_while_no_task_goes_to_orbit(process, given):
    assert process(f"check(result_backend='rpc://', {given})")[-1][:2] == ["E010", False]


# -- Sending


@pytest.mark.smoke
@pytest.mark.each_engine
def test_a_message_commits_or_rolls_back_with_its_transaction(web):
    web("atomically(lambda: [echo.delay(1), atomically(lambda: echo.delay(2), rollback=True)])")
    web("atomically(lambda: echo.delay(3), rollback=True)")

    assert web("counts()") == [1, 1]


def test_a_call_is_one_statement_on_postgresql(web):
    if web("connection.vendor") != "postgresql":
        pytest.skip("Only PostgreSQL writes to two tables in one statement.")

    assert web("statements_of(lambda: echo.delay(1))") == 1
    assert web("counts()") == [1, 1]


@pytest.mark.each_engine
@pytest.mark.parametrize("send", ["group(members).delay()", "chord(members, echo.s()).delay()"])
def test_the_members_of_a_group_share_statements(web, send):
    assert web(f"statements_of(lambda members=list(map(echo.s, range(250))): {send})") <= 20
    assert web("sent_values()") == list(range(250))
    assert web("counts()") == [250, 250]


@pytest.mark.each_engine
def test_a_group_keeps_the_order_of_members_of_every_kind(web):
    web("group(echo.s(0), echo.s(1), echo.s(2) | echo.s(), echo.s(3), chord([echo.s(4)], echo.s()), tagged.s('5'))()")

    assert web("sent_values()") == [0, 1, 2, 3, 4, "5"]


@pytest.mark.parametrize("canvas", ["group(members)", "group(echo.s(0), group(members))"])
def test_the_members_from_a_generator_are_sent_as_it_yields_them(web, canvas):
    assert web(f"sent_before_last_member(lambda members: {canvas})") >= 6


def test_a_rollback_while_a_group_is_sent_undoes_only_its_own_call(web):
    web("send_group(lambda: atomically(lambda: echo.delay('undone'), rollback=True))")

    assert web("sent_values()") == list(range(10))


def test_a_call_while_a_group_is_sent_follows_the_earlier_members(web):
    web("send_group(lambda: echo.delay('other'))")

    assert web("sent_values()") == [*range(6), "other", *range(6, 10)]


def test_an_invalid_member_of_a_group_leaves_the_earlier_members_sent(web):
    assert "EncodeError" in web("group(echo.s(0), echo.s(1), echo.s(object())).delay()")["raised"]
    assert web("sent_values()") == [0, 1]


@pytest.mark.parametrize("block", ["atomically", "in_memory"])
@pytest.mark.parametrize(
    "work", ["echo.s(1)", "echo.s(1) | echo.s()", "group([echo.s(1)])", "chord([echo.s(1)], echo.s())"]
)
def test_waiting_in_the_sending_transaction_fails_at_once(web, block, work):
    assert "sent when this transaction commits" in web(f"{block}(lambda: ({work}).delay().get(timeout=1))")["raised"]


def test_a_transaction_may_wait_for_an_earlier_task(web):
    assert "TimeoutError" in web("atomically(lambda one=echo.delay(1): one.get(0.01, interval=0.01))")["raised"]


@pytest.mark.smoke
@pytest.mark.each_engine
@pytest.mark.parametrize(
    ("given", "is_readable"),
    [
        ("{'z': [0.1, 2**70, '订单😀'], 'a': [Decimal('1.10'), datetime(2020, 1, 1)]}", True),
        ("'x' * 200_000", True),
        ("'x' * 300_000", False),
        ("float('nan')", False),
        ("chr(0xD800)", False),
        ("reduce(lambda inner, _: [inner], range(150), [])", False),
        ("{1}, serializer='pickle'", False),
        ("1, compression='gzip'", False),
    ],
)
def test_arguments_arrive_unchanged(web, given, is_readable):
    assert web(f"round_trip({given})") == {"same": True, "readable": is_readable}


@pytest.mark.each_engine
def test_async_code_sends_before_and_after_a_fork(web):
    web("in_loop(lambda: echo.delay(1))")
    web("in_fork(lambda: [echo.delay(2), in_loop(lambda: echo.delay(3))])")

    assert web("in_loop(lambda: channel().client.llen('celery'))") == 3


@pytest.mark.server_only("SQLite has no connection to lose")
def test_a_lost_connection_is_replaced_only_outside_a_transaction(web):
    assert web("disconnect() or len(sent(echo.delay(1)))") == 1
    assert "raised" in web("atomically(lambda: disconnect() or echo.delay(2))")
    assert web("disconnect() or channel().client.llen('celery')") == 1
    assert web("disconnect() or app.control.ping()") == []


def test_sending_returns_only_a_connection_that_it_took_from_the_pool(web):
    if web("connection.vendor") != "postgresql":
        pytest.skip("Only PostgreSQL has a pool.")

    assert web("keeps_pooled_connection(lambda: echo.delay(1))") is False
    assert web("keeps_pooled_connection(lambda: [counts(), echo.delay(2)])") is True
    assert web("counts()") == [2, 2]


def test_sending_from_ready_applies_options_and_leaves_no_connection_to_inherit(project, web):
    assert project.web(SEND_EARLY="1")("apps.get_app_config('early').is_connected") is False
    assert web("sent('early-by-name')[0]['resource_key']") == "late"
    assert web("len(sent('early'))") == 1


def test_tags_are_derived_from_the_arguments(web):
    assert web("sent(tagged.delay('22'))[0]['tags']") == ["order:22"]


@pytest.mark.smoke
def test_annotations_change_only_the_options_that_they_name(web):
    [named], [other] = web("sent(annotated.delay('key')), sent(echo.delay(1))")

    assert (named["resource_key"], named["fairness_key"], other["fairness_key"]) == ("key", "named", "all")


def test_each_call_gets_its_own_queue_and_the_current_options_of_its_task(web):
    queues = web("[sent_with('queue', {'queue': name}) for name in ('one', 'two', 'one')]")
    retries = web("[sent_with('retry', acks_late=late) for late in (False, True, False)]")
    keys = web("[sent_with('resource_key', _declared_orbit={'resource_key': key}) for key in 'ab']")

    assert queues == ["one", "two", "one"]
    assert retries == [None, {"mode": "SAFE"}, None]
    assert keys == ["a", "b"]


def test_receivers_that_follow_a_success_count_as_its_hooks(web):
    names = ("task_prerun", "task_success", "task_postrun")

    assert web(f"[has_success_hooks(name) for name in {names}]") == [False, True, True]


@pytest.mark.smoke
@pytest.mark.parametrize(("order", "levels"), [("rabbitmq", [0, 3, 9]), ("redis", [9, 6, 0])])
def test_priorities_follow_the_chosen_order(web, order, levels):
    assert web(f"[level(one, {order!r}) for one in (None, 3, 200)]") == levels


@pytest.mark.parametrize(
    ("given", "level"),
    [
        ("broker_transport_options={'queue_order_strategy': 'priority'}", 7),
        ("broker_transport_options={'priority_steps': [0, 3, 6, 9]}", 7),
        ("broker_read_url='rediss://localhost'", 7),
        ("task_queue_max_priority=10", 2),
        ("task_queues=[Queue('celery', queue_arguments={'x-max-priority': 9})]", 2),
        ("task_queues=[Queue('celery', max_priority=9)]", 2),
        ("task_queue_max_priority=10, broker_transport_options={'priority_order': 'redis'}", 7),
    ],
)
def test_the_order_of_priorities_is_inferred_from_the_settings(web, given, level):
    assert web(f"level_with(2, {given})") == level


@pytest.mark.parametrize(
    "given", ["", "task_queue_max_priority=9, broker_transport_options={'visibility_timeout': 60}"]
)
def test_a_priority_is_refused_while_its_order_is_unclear(web, given):
    assert "priority_order" in str(web(f"level_with(2, {given})"))
    assert web("counts()") == [0, 0]
    assert web(f"level_with(None, {given})") == 0


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("given", "queue"),
    [
        ("'any'", "celery"),
        ("'routed.one'", "mail"),
        ("'any', queue='new'", "new"),
        ("'any', queue='video'", "video"),
        ("'any', exchange='post', routing_key='letter'", "mail"),
        ("'any', exchange='media', routing_key='video.small'", "video"),
    ],
)
def test_routes_select_a_queue(web, given, queue):
    assert web(f"app.send_task({given}) and Delivery.objects.get().queue") == queue


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("exchange='media', routing_key='video.large'", "exactly one queue"),
        ("exchange='missing', routing_key='key'", "exactly one queue"),
        ("queue=Queue('all', Exchange('all', 'fanout'))", "fanout exchange"),
        ("queue=worker_direct('celery@a')", "worker_direct"),
        ("queue='x' * 300", "queue must be"),
        ("priority='high'", "priority must be"),
        ("orbit={'retry': 3}", "decorator"),
        ("countdown=10**10", "days ahead"),
    ],
)
def test_an_invalid_call_writes_nothing(web, given, words):
    assert words in web(f"echo.apply_async([1], {given})")["raised"]
    assert web("counts()") == [0, 0]


def test_the_sent_event_does_not_fail_a_call(web):
    web("override_settings(CELERY_TASK_SEND_SENT_EVENT=True)(lambda: atomically(lambda: echo.delay(1)))()")

    assert web("counts()") == [1, 1]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("given", "outcome"),
    [
        ("chord([echo.s(1), echo.s(2)], echo.s()).delay", ["SUCCESS", "['1', '2']"]),
        ("invert.s(2).delay", ["RETRY"]),
        ("invert.s(2).delay, lambda orbit, _: orbit.advance(3600)", ["SUCCESS", 0.5]),
        ("invert.s(0).delay, lambda orbit, _: orbit.advance(3600)", ["FAILURE"]),
        ("invert.s(2).delay, lambda _, result: result.revoke()", ["REVOKED"]),
        ("echo.s(1).set(countdown=600).delay, lambda _, result: result.revoke()", ["REVOKED"]),
        ("echo.s(1).set(time_limit=60, soft_time_limit=50).delay", ["SUCCESS", "1"]),
    ],
)
def test_the_in_memory_orbit_runs_celery_tasks(web, given, outcome):
    assert web(f"in_memory({given})")[: len(outcome)] == outcome


def test_a_failed_task_runs_again_with_edited_arguments(web):
    assert web("in_memory(invert.s(0).set(retries=1).delay, lambda one, _: resubmit(one, [4]))") == ["SUCCESS", 0.25]


# -- Control commands


@pytest.mark.smoke
def test_a_queue_counts_only_its_due_tasks(web):
    web("echo.delay(1), echo.apply_async([1], countdown=600), echo.apply_async([1], queue='mail')")

    assert web("channel().client.llen('celery'), channel().queue_declare('celery', passive=True)[1]") == [1, 1]


def test_a_queue_is_empty_before_its_table_exists(web):
    assert web("mock.patch.object(Delivery._meta, 'db_table', 'missing')(lambda: channel().client.llen('q'))()") == 0


@pytest.mark.parametrize(
    "call",
    [
        *(f"app.control.{name}()" for name in ("shutdown", "heartbeat", "pool_restart")),
        *(f"app.control.{name}()" for name in ("pool_grow", "pool_shrink", "enable_events", "disable_events")),
        *(f"app.control.{name}('a', 1)" for name in ("rate_limit", "time_limit", "autoscale", "election")),
        *(f"app.control.{name}('a')" for name in ("add_consumer", "cancel_consumer", "broadcast")),
        *(f"app.control.inspect().{name}()" for name in ("revoked", "report", "clock")),
        *(f"app.control.inspect().{name}()" for name in ("memsample", "memdump", "objgraph")),
        "app.control.revoke_by_stamped_headers({'a': 1}, destination=['celery@a'])",
        "app.control.revoke('a', destination=['celery@a'])",
        "app.control.revoke('a', connection=app.connection('memory://'))",
        "app.control.terminate('a', signal='HUP')",
        "app.events.Dispatcher(app.connection(), buffer_while_offline=False).send('task-progress')",
        "app.connection().Producer().publish({}, routing_key='celery')",
        "channel().queue_delete('celery')",
        "channel().basic_get('celery')",
    ],
)
def test_an_unsupported_command_is_refused(process, call):
    assert process(call)["raised"].startswith("Unsupported: Orbit does not support")


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("given", "hosts"),
    [
        ("", "ab"),
        ("limit=1", "a"),
        ("destination=['celery@b']", "b"),
        ("pattern='*@b', matcher='glob', limit=1", "b"),
        ("connection=app.connection()", "ab"),
    ],
)
def test_arguments_select_who_answers(web, given, hosts):
    assert web(f"add_workers() or app.control.ping({given})") == [{f"celery@{one}": {"ok": "pong"}} for one in hosts]


def test_one_host_lists_each_scheduled_task(web):
    web("add_workers(), echo.delay(1), echo.apply_async([2], countdown=600)")

    [listed], others = web("app.control.inspect().scheduled()").values()

    assert (listed["request"]["args"], listed["request"]["time_start"], others) == ([2], None, [])


@pytest.mark.each_engine
def test_scheduled_tasks_are_read_together(web):
    web("add_workers(), group(map(echo.s, range(250))).apply_async(countdown=600)")

    assert web("len(app.control.inspect().scheduled()['celery@a'])") == 250
    assert web("statements_of(app.control.inspect().scheduled)") <= 10


# -- Programs


def test_celery_call_applies_the_options_of_a_task_that_is_not_imported(project, web):
    status, output = run(
        project, "-m", "celery", "-A", "jobs", "--result-backend", "disabled", "call", "late.unimported"
    )

    assert status == 0, output
    assert web(f"sent({output.split()[-1]!r})[0]['resource_key']") == "late"


@pytest.mark.parametrize(
    ("command", "status", "words"),
    [
        ("inspect ping", 0, "2 nodes online"),
        ("purge -f", 0, "No messages purged"),
    ],
)
def test_the_celery_program_answers_or_gives_advice(project, web, command, status, words):
    web("add_workers()")

    found, output = run(project, "-m", "celery", "-A", "jobs", *command.split())

    assert found == status, output
    assert words in output.splitlines()[-1]


def test_the_celery_program_needs_no_django_with_another_broker(project):
    program = "import sys; sys.modules['django'] = None; from celery.__main__ import main; main()"

    status, output = run(project, "-c", program, "-b", "memory://", "call", "any")

    assert (status, len(output.splitlines())) == (0, 1), output


def test_json_output_covers_celerys_logging(project, web):
    web("noisy.delay()")

    output = project.manage("orbit", "--burst", "--json")

    lines = [json.loads(line) for line in output.splitlines()]
    assert any("ValueError" in line.get("traceback", "") for line in lines if line.get("logger") == "celery.app.trace")
    for source in ("print", "the task's logger", "another logger", "a warning", "an exception"):
        assert f"noise from {source}" in output
