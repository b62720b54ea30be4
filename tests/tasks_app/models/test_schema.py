"""What the tables are like beyond their rules: identities byte for byte, computed columns, no foreign keys."""

from contextlib import closing
from typing import Any

import pytest
from django.apps import apps
from django.db import IntegrityError, connection, models

from tasks_app.databases.postgresql.schema_indexes import CONDITIONS, FIRST_COLUMNS
from tasks_app.fields import AsciiField, DigestField, ExactTextField, InstantField, LongTextField
from tasks_app.models import Application, Handler, IdempotencyRecord, Namespace, Plan, Queue, ResourceKey, Task
from tasks_app.states import FINAL_STATES
from tests.support.domain.valid_rows import AT, RESERVED, RUNNING, STATES, an_id, insert, inserted
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import Tenant, now, row, rows_of, submit

MODELS = list(apps.get_app_config("tasks_app").get_models())
TABLES = [model._meta.db_table for model in MODELS]

# -- identities compare byte for byte

DIFFERENT = ["A", "a", "á", "a\u0301", "é", "e", "a ", "ａ", "ß", "ss", "ﬁ", "fi", "i", "İ", "ı"]
NAMES = [(model, "name") for model in (Application, Namespace, Queue, Plan)]
PROSE = {"pause_reason", "progress_message", "reason", "note"}


@pytest.mark.smoke
@in_turn(("model", "name"), [*NAMES, (Handler, "handler"), (Handler, "handler_version"), (ResourceKey, "resource_key")])
def test_names_that_look_alike_are_different_and_the_same_name_is_taken_once(
    database: None, model: type[models.Model], name: str
):
    def named(text: str, number: int) -> dict[str, Any]:
        key = model._meta.pk
        return {name: text} | ({key.attname: an_id(number)} if isinstance(key, AsciiField) else {})

    with inserted(model, *(named(text, 100 + number) for number, text in enumerate(DIFFERENT))):
        for text in DIFFERENT:
            assert model.objects.filter(**{name: text}).count() == 1, f"{text!r} finds others"
            with pytest.raises(IntegrityError):
                insert(model, named(text, 200))


@pytest.mark.server_only("SQLite compares bytes unless told otherwise")
def test_every_text_column_has_a_binary_collation_or_is_prose_for_people(database: None):
    schema = "DATABASE()" if connection.vendor == "mysql" else "current_schema()"
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = {schema}"
            " AND (data_type LIKE '%char%' OR data_type LIKE '%text')"
            " AND (collation_name IS NULL OR NOT (collation_name = 'C' OR collation_name LIKE '%_bin'))"
        )
        columns = [(table, column) for table, column in cursor.fetchall() if table in TABLES]
    assert ("orbit_audit_entry", "reason") in columns
    assert [(table, column) for table, column in columns if column not in PROSE] == []


@in_turn("model", MODELS)
def test_every_column_of_text_says_what_kind_of_text_it_is(model: type[models.Model]):
    for field in model._meta.get_fields():
        if isinstance(field, models.CharField | models.TextField) and field.name not in PROSE:
            assert isinstance(field, ExactTextField | AsciiField | LongTextField), f"{model.__name__}.{field.name}"


# -- no foreign keys, comments, migrations


def test_there_are_no_foreign_key_constraints(database: None):
    """A parent that is hot must not be locked by its children."""
    with connection.cursor() as cursor:
        assert [table for table in TABLES if connection.introspection.get_relations(cursor, table)] == []


@pytest.mark.server_only("SQLite has no column comments")
def test_every_column_has_a_comment(database: None):
    with connection.cursor() as cursor:
        for table in TABLES:
            columns = connection.introspection.get_table_description(cursor, table)
            # The surrogate key of a table whose identity is a UNIQUE: Django makes it and names it.
            assert {column.name for column in columns if not column.comment} <= {"id"}, table


def test_every_index_of_a_task_is_named_after_what_it_serves(database: None):
    with connection.cursor() as cursor:
        if connection.vendor == "sqlite":  # Django's introspection cannot parse this table's definition.
            cursor.execute("SELECT name FROM pragma_index_list('orbit_task') WHERE origin = 'c'")
            named = {name for (name,) in cursor.fetchall()}
        else:
            constraints = connection.introspection.get_constraints(cursor, "orbit_task")
            named = {name for name, kind in constraints.items() if kind["index"] and not kind["primary_key"]}
    served = ("to_claim", "to_wake", "waiting_for_resource", "in_namespace", "needing_attention", "by_reference")
    of_engine = ["in_state"] if connection.vendor == "postgresql" else []
    assert named == {f"task_{what}" for what in (*served, "of_fairness_key", *of_engine)}


@pytest.mark.postgresql_only("the other engines have the models' indexes and no vacuum")
def test_the_migrations_adapt_indexes_and_autovacuum(database: None):
    definitions = {index.indexname: index.indexdef for index in rows_of("pg_indexes", "schemaname = 'orbit'")}
    partial = {*CONDITIONS, "event_unsequenced", "orbit_outbox_urgent", "orbit_outbox_by_key", "orbit_outbox_burst"}
    partial |= {"orbit_outbox_refused", "orbit_outbox_failed"}
    assert {name for name, sql in definitions.items() if " WHERE " in sql} == partial
    assert [name for name, column in FIRST_COLUMNS.items() if f"({column}, " not in definitions[name]] == []
    assert [name for name in definitions if name.endswith("_like")] == []
    for name in ("orbit_task", "orbit_task_tag"):
        (table,) = rows_of("pg_class", f"oid = '{name}'::regclass")
        assert "autovacuum_vacuum_scale_factor=0" in table.reloptions


@pytest.mark.postgresql_only("the other engines have no vacuum")
def test_an_early_vacuum_cleans_the_indexes_although_few_pages_have_dead_rows(database: None):
    tables = rows_of("pg_class", "'autovacuum_vacuum_scale_factor=0' = ANY(reloptions)")
    pages_read = {table.relname: pages_to_first_row_after_vacuum(table.reloptions) for table in tables}

    assert len(pages_read) >= 4 and max(pages_read.values()) <= 5, pages_read


def pages_to_first_row_after_vacuum(options: list[str]) -> int:
    """Deletes the first 1.5% of a table with these options. It is temporary, so no other session holds back vacuum."""
    with closing(connection.copy()) as session, session.cursor() as cursor:
        cursor.execute(f"CREATE TEMPORARY TABLE probe (id text PRIMARY KEY) WITH ({', '.join(options)})")
        cursor.execute("INSERT INTO probe SELECT lpad(n::text, 500, '0') FROM generate_series(1, 20000) n")
        cursor.execute("DELETE FROM probe WHERE id <= lpad('300', 500, '0')")
        cursor.execute("VACUUM probe")
        cursor.execute("EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT id FROM probe ORDER BY id LIMIT 1")
        plan = cursor.fetchone()[0][0]["Plan"]
    return plan["Local Hit Blocks"] + plan["Local Read Blocks"]


# -- computed columns


def stored(**changes: Any) -> Any:
    """A task row with these changes, as the database gives it back."""
    with inserted(Task, changes):
        return row(an_id(5))


@in_turn("priority", range(10))
def test_dispatch_at_is_30_s_earlier_for_each_level_in_an_aged_namespace(database: None, priority: int):
    assert stored(priority=priority, tier=0).dispatch_at == AT - priority * 30_000_000


@in_turn("priority", range(-9, 10))
def test_dispatch_at_is_available_at_in_a_strict_namespace(database: None, priority: int):
    task = stored(priority=priority, tier=-priority)
    assert (task.dispatch_at, task.tier) == (AT, -priority)


@in_turn("column", ["dispatch_at", "wake_at", "attention"])
def test_computed_columns_cannot_be_written(tenant: Tenant, column: str):
    task_id = submit(tenant)
    before = row(task_id)
    written = "'DEAD'" if column == "attention" else "1"
    with connection.cursor() as cursor, pytest.raises(Exception, match="(?i)generated"):
        cursor.execute(f"UPDATE orbit_task SET {column} = {written} WHERE task_id = %s", [task_id])
    assert row(task_id) == before


def test_dispatch_at_moves_with_available_at(tenant: Tenant):
    task_id = submit(tenant, priority=9)
    Task.objects.filter(pk=task_id).update(available_at=AT)
    assert row(task_id).dispatch_at == AT - 270_000_000


D, L, V = AT + 7, AT + 5, AT + 3  # deadline, lease, visible


@in_turn(
    ("changes", "wake_at"),
    [
        ({"state": "SCHEDULED"}, AT),
        ({"state": "SCHEDULED", "deadline_at": D}, AT),
        ({"state": "SCHEDULED", "deadline_at": AT - 1}, AT - 1),
        ({}, None),
        ({"deadline_at": D}, D),
        ({"lane": 3, "visible_at": V}, V),
        ({"lane": 3, "visible_at": V, "deadline_at": D}, V),
        ({"lane": 3, "visible_at": V, "deadline_at": AT}, AT),
        ({"lane": 2, "resource_id": 1, "deadline_at": D}, D),
        ({**RESERVED, "lease_until": L}, L),
        ({**RESERVED, "lease_until": L, "deadline_at": D}, L),
        ({**RESERVED, "lease_until": L, "deadline_at": AT}, AT),
        ({**RUNNING, "lease_until": L}, L),
        # What runs is told of its deadline and may report: only its lease, which ends with the grace, is waited for.
        ({**RUNNING, "lease_until": L, "deadline_at": AT}, L),
        *(({**STATES[state], "deadline_at": D}, None) for state in ("UNKNOWN", *sorted(FINAL_STATES))),
    ],
)  # fmt: skip
def test_wake_at_is_when_maintenance_must_check_the_task(database: None, changes: dict[str, Any], wake_at: int | None):
    assert stored(**changes).wake_at == wake_at


@in_turn(
    ("changes", "attention"),
    [
        *(({**changes}, None) for state, changes in STATES.items() if state not in ("UNKNOWN", "FAILED")),
        (STATES["UNKNOWN"], "UNKNOWN"),
        (STATES["FAILED"], "DEAD"),
        ({**STATES["FAILED"], "replayed_as": an_id(99)}, None),
        ({**STATES["FAILED"], "dismissed_at": AT}, None),
    ],
)
def test_attention_marks_what_waits_for_a_person(database: None, changes: dict[str, Any], attention: str | None):
    assert stored(**changes).attention == attention


# -- documents and instants come back as they were written


LARGEST = '"' + "x" * (256 * 1024 - 2) + '"'


def test_documents_are_stored_digit_for_digit_up_to_the_largest(tenant: Tenant):
    numbers = ("9007199254740993", "1.10", "1e400", "0.1000000000000000055")
    for payload in (*numbers, '{"b": 1, "a": 2,  "a\\u00e9": "A"}', '"\U0001f680"', LARGEST):
        assert row(submit(tenant, payload=payload)).payload == payload


def test_instants_are_microseconds_in_the_table_and_aware_in_python(tenant: Tenant):
    before = now()
    task = Task.objects.get(pk=submit(tenant))
    raw = row(task.task_id)
    assert before <= raw.created_at <= now()
    assert task.created_at.utcoffset().total_seconds() == 0
    assert InstantField().get_prep_value(task.created_at) == raw.created_at


def test_a_digest_is_32_bytes(tenant: Tenant):
    submit(tenant)
    record = IdempotencyRecord.objects.get()
    assert len(bytes(record.digest)) == 32
    assert isinstance(IdempotencyRecord._meta.get_field("digest"), DigestField)
