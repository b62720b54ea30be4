"""`sensitive=True` on App tasks in memory, in the project's admin, and with a real `manage.py orbit`."""

import logging
import threading
from contextlib import ExitStack, closing
from urllib.parse import quote_plus

import pytest

from orbit_sdk import App, Config, ConfigError, Fail, SubmitTask
from orbit_sdk.app import chain
from orbit_sdk.contrib.django.outbox import entries as outbox
from tests.support import engine
from tests.support.databases import connect, private_database
from tests.support.fixtures import copy_schema
from tests.support.programs import program_source
from tests.support.sdk.backend import orbit as orbit
from tests.support.sdk.node_project import SECONDS, TASKS, create_orbit_database, project_on
from tests.support.waiting import eventually

TOKEN = "c9x2k-77f0a1b2c3d4"
LINK = f"https://shop.example/reset/{TOKEN}/"
RESET = program_source(__file__, "sensitive_reset")
LOGGING = """
ADMINS = [("Ops", "ops@shop.example")]
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
mail = {"class": "django.utils.log.AdminEmailHandler", "include_html": True, "level": "ERROR"}
handlers = {"console": {"class": "logging.StreamHandler"}, "mail": mail}
root = {"handlers": list(handlers), "level": "INFO"}
LOGGING = {"version": 1, "disable_existing_loggers": False, "handlers": handlers, "root": root}
"""
TABLES = {
    "postgresql": "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 'orbit')",
    "mysql": "SHOW TABLES",
    "sqlite": "SELECT name FROM sqlite_master WHERE type = 'table'",
}


@pytest.fixture
def app(orbit, db):
    return App(Config(default_queue="default"))


@pytest.mark.smoke
def test_errors_and_logs_mask_the_arguments_and_pass_on_no_variables(app, orbit, caplog):
    @app.task(sensitive=True)
    def send(ctx, link, pin):
        thread = threading.Thread(target=ctx.log.warning, args=[link])
        thread.start()
        thread.join()
        logging.getLogger("shop").error("%s of 14821", pin, exc_info=ValueError(quote_plus(link)))
        raise Fail("REFUSED", f"no /{TOKEN}", details={"pin": pin, "status": 400})

    handle = send.delay(LINK, 4821)
    orbit.run_pending(app)

    task = orbit.get_task(handle.id)
    assert (task.payload, task.error.message, task.error.details) == (None, "no /***", {"pin": "***", "status": 400})
    assert "*** of 14821\nValueError: ***" in caplog.text and TOKEN not in caplog.text
    assert [repr(record.exc_info[1]) for record in caplog.records if record.exc_info] == ["ValueError('***')"]
    with pytest.raises(ConfigError, match="sensitive must be True or False"):
        send.apply_async((LINK, 1), sensitive="link")


def test_a_secret_key_of_a_dictionary_is_masked_but_not_the_name_of_a_field(app, orbit):
    @app.task(sensitive=True)
    def revoke(tokens):
        raise ValueError(tokens)

    handle = revoke.delay({TOKEN: {"user_id": 1}})
    orbit.run_pending(app)
    assert orbit.get_task(handle.id).error.message == "{'***': {'user_id': 1}}"


def test_a_log_handler_that_raises_does_not_print_the_arguments(app, orbit, capsys, monkeypatch):
    @app.task(sensitive=True)
    def send(link):
        raise ValueError(link)

    monkeypatch.setattr(logging.getLogger("orbit_sdk.handler"), "handlers", [logging.Handler()])  # Its `emit` raises.
    send.delay(LINK)
    orbit.run_pending(app)
    printed = capsys.readouterr().err
    assert "ValueError: ***" in printed and TOKEN not in printed


def test_flows_and_on_settled_pass_on_the_arguments_and_the_option(app, orbit, caplog):
    seen = []

    @app.task
    def note(link, outcome=None):
        seen.append(link)

    @app.task(sensitive=True, on_settled=note)
    def send(link):
        seen.append(link)

    chain(note.si(LINK), send.si(LINK)).delay()
    orbit.run_pending(app)
    unknown = send.delay(LINK).id
    orbit.become_unknown(unknown)
    orbit.reconcile_task(unknown, orbit.get_task(unknown).revision, decision="SUCCEEDED", reason="it arrived")
    orbit.advance(2 * 86_400)  # No worker runs meanwhile.
    orbit.run_pending(app)
    orbit.advance(86_400)
    orbit.run_pending(app)

    assert seen == [LINK] * 3 and "skipped" not in caplog.text
    assert [bool(task.erased_at) for task in orbit.list_tasks()] == [True] * 5


def test_a_gather_matches_sensitive_children_in_another_order(app, orbit):
    @app.task(sensitive=True)
    def measure(link):
        return len(link)

    @app.task(steps=True)
    def parent(ctx):
        return ctx.gather(ctx.child(measure, [link]) for link in sorted(["a", "bb"], reverse=ctx.attempt > 1))

    handle = parent.delay()
    orbit.run_pending(app)
    assert handle.get(0) == [2, 1]


def test_the_admin_of_the_project_neither_shows_nor_matches_the_request(admin_client):
    entry = outbox.add("reset-1", SubmitTask("default", "h", LINK, sensitive=True))
    page = admin_client.get(f"/admin/orbit_outbox/outboxentry/{entry.pk}/change/").text
    assert entry.key in page and TOKEN not in page
    assert entry.key not in admin_client.get(f"/admin/orbit_outbox/outboxentry/?request__contains={TOKEN}").text


def tables_with_token(*urls: str) -> set[str]:
    found = set()
    for url in set(urls):
        with closing(connect(url)) as connection:
            cursor = connection.cursor()
            cursor.execute(TABLES[engine.chosen_engine()])
            for (table,) in list(cursor.fetchall()):
                cursor.execute(f"SELECT * FROM {table}")
                if TOKEN in repr(cursor.fetchall()):
                    found.add(table)
    return found


@pytest.mark.slow
@pytest.mark.database
@pytest.mark.each_engine
@pytest.mark.timeout(900)
def test_no_table_log_or_mail_has_the_argument_after_the_task_has_succeeded(tmp_path):
    with private_database("sensitive") as url, ExitStack() as stack:
        project = project_on(url, tmp_path, stack)
        (tmp_path / "jobs/tasks.py").write_text(TASKS + RESET)
        (tmp_path / "settings.py").write_text((tmp_path / "settings.py").read_text() + LOGGING)
        create_orbit_database(url)
        copy_schema(project.database_url)
        project.manage("migrate")
        web, reset = project.web(), "sys.modules['jobs.tasks'].reset"
        keyed = f"{reset}.using(key='reset-1').enqueue({LINK!r}).id"
        results = [web(keyed)]
        assert tables_with_token(url, project.database_url)
        service = project.start("service")
        service.wait_until_ready()
        results += web(f"[{reset}.enqueue({LINK!r}).id, {reset}.enqueue_many([([{LINK!r}], {{}})])[0].id]")

        eventually(lambda: not tables_with_token(url, project.database_url), SECONDS, describe=service.output)

        assert web(f"[value_of({reset}, one) for one in {results}]") == [len(LINK)] * 3
        assert web(keyed) == results[0]
        service.process.terminate()
        service.process.wait(SECONDS)
        output = service.output().replace("=\n", "")  # Mail may wrap long lines.
        assert "cannot send ***" in output and "Subject:" in output and TOKEN not in output
