"""The database refuses what must not exist: one test per CHECK and UNIQUE of the lifecycle."""

from collections.abc import Callable
from typing import Any

import pytest
from django.apps import apps
from django.db import IntegrityError, OperationalError, connection, models

from lifecycle_app import models as rows
from tests.support.fixtures import empty_tables
from tests.support.in_turn import in_turn

ID, OTHER = "0" * 31 + "1", "0" * 31 + "2"
NOW = 1_800_000_000_000_000


def maker(model: type[models.Model], **valid: Any) -> Callable[..., Any]:
    """Makes a row that is valid as it stands. No foreign key is checked, so it needs no others."""
    names = {field.attname for field in model._meta.fields} - {"usage_id", "favorite_id"}
    for name in names & {model._meta.pk.attname, "namespace_id", "operation_id", "credential_id", "storage_node_id"}:
        valid[name] = ID
    valid |= dict.fromkeys(names & {"created_at", "updated_at", "connected_at", "last_seen_at"}, NOW)
    return lambda **columns: model._default_manager.create(**valid | columns)


task = maker(rows.LifecycleTask, gid=7, name="n", requester="r", status="SUBMITTED")
intent = maker(
    rows.OperationIntent,
    gid=7,
    state="SUBMITTED",
    task_id=ID,
    owner_node_id="-",
    owner_incarnation=ID,
    submitted_at=NOW,
)
storage_node = maker(rows.StorageNode, name="n", protocol="V2", orbit_node_id="o", orbit_incarnation=ID)
notification = maker(rows.Notification, gid=7, status="SUBMITTED")
usage = maker(rows.UsageEntry, gid=7, requester="r", week="2026-W48", quantity=1)
week = maker(rows.WeeklyUsage, requester="r", week="2026-W48", quantity=0)
receipt = maker(rows.ReportReceipt, report_id="r1", result="APPLIED")
favorite = maker(rows.Favorite, gid=7, requester="r")

REFUSED: list[tuple[str, Any, dict[str, Any]]] = [
    ("lifecycle_task_gid_positive", task, {"gid": 0}),
    ("lifecycle_task_status_known", task, {"status": "LOST"}),
    ("lifecycle_task_progress_is_percent", task, {"progress": 101}),
    ("lifecycle_task_progress_is_percent", task, {"progress": -1}),
    ("lifecycle_task_delivery_known", task, {"delivery": "SOON"}),
    ("lifecycle_task_uncertain_is_not_delivered", task, {"status": "SUBMITTING", "delivery": "WAITING"}),
    ("lifecycle_task_uncertain_is_not_delivered", task, {"status": "SUBMIT_UNKNOWN", "delivery": "SETTLED"}),
    ("lifecycle_task_sent_together", task, {"sent_connection_id": ID}),
    ("lifecycle_task_sent_together", task, {"sent_at": NOW}),
    ("intent_gid_positive", intent, {"gid": -1}),
    ("intent_state_known", intent, {"state": "LOST"}),
    ("intent_delete_operation_id_iff_deleting", intent, {"delete_operation_id": OTHER}),
    ("intent_delete_operation_id_iff_deleting", intent, {"state": "DELETE_PENDING"}),
    ("intent_delete_operation_id_iff_deleting", intent, {"state": "DELETED", "task_id": None}),
    ("intent_task_iff_not_deleted", intent, {"state": "DELETED", "delete_operation_id": OTHER}),
    ("intent_task_iff_not_deleted", intent, {"task_id": None}),
    ("intent_submitted_at_only_if_certain", intent, {"state": "UNKNOWN"}),
    ("intent_submitted_at_only_if_certain", intent, {"state": "RESERVED"}),
    ("intent_submitted_at_if_submitted", intent, {"submitted_at": None}),
    ("intent_tombstone_only_if_uncertain", intent, {"tombstone": "{}"}),
    ("intent_last_revision_not_negative", intent, {"last_revision": -1}),
    ("intent_quantity_in_range", intent, {"quantity": -1}),
    ("intent_quantity_in_range", intent, {"quantity": 2**53}),
    ("storage_node_protocol_known", storage_node, {"protocol": "V3"}),
    ("notification_status_is_known", notification, {"status": "SUBMITTING"}),
    ("notification_attempts_not_negative", notification, {"attempts": -1}),
    ("notification_received_or_to_send", notification, {"next_attempt_at": NOW, "delivered_at": NOW}),
    ("usage_entry_quantity_in_range", usage, {"quantity": -1}),
    ("weekly_usage_not_negative", week, {"quantity": -1}),
    ("report_receipt_result_known", receipt, {"result": "DUPLICATE"}),
]


@in_turn(("name", "make", "columns"), REFUSED)
def test_the_database_refuses(database: None, name, make, columns):
    with pytest.raises((IntegrityError, OperationalError)) as refused:
        make(**columns)
    assert name in str(refused.value)


UNIQUE: list[tuple[str, Any, dict[str, Any], dict[str, Any]]] = [
    ("lifecycle_task_gid_unique", task, {"task_id": OTHER}, {"gid": 8}),
    ("intent_gid_unique", intent, {"intent_id": OTHER, "operation_id": OTHER}, {"gid": 8}),
    ("intent_operation_id_unique", intent, {"intent_id": OTHER, "gid": 8}, {"operation_id": OTHER}),
    ("storage_node_name_unique", storage_node, {"storage_node_id": OTHER}, {"name": "N"}),
    ("usage_entry_operation_unique", usage, {"entry_id": OTHER}, {"operation_id": OTHER}),
    ("weekly_usage_unique", week, {}, {"requester": "R"}),
    ("report_receipt_unique", receipt, {"receipt_id": OTHER}, {"report_id": "R1"}),
    ("report_receipt_unique", receipt, {"receipt_id": OTHER}, {"report_id": "r1 "}),
    ("favorite_unique", favorite, {}, {"requester": "r\u0301"}),
]


@in_turn(("name", "make", "again", "different"), UNIQUE)
def test_an_identity_is_unique_byte_for_byte(database: None, name, make, again, different):
    empty_tables()
    make()
    with pytest.raises(IntegrityError):
        make(**again)
    make(**again | different)


def test_every_constraint_has_its_test():
    named = {
        constraint.name
        for model in apps.get_app_config("lifecycle_app").get_models()
        for constraint in model._meta.constraints
    }
    tested = {name for name, *_ in REFUSED} | {name for name, *_ in UNIQUE} | {"intent_delete_operation_id_unique"}
    assert named == tested


def test_a_delete_id_identifies_one_generation(database: None):
    deleting = {"state": "DELETE_PENDING", "delete_operation_id": OTHER}
    intent(**deleting)
    with pytest.raises(IntegrityError):
        intent(intent_id=OTHER, operation_id=OTHER, gid=8, **deleting)


def test_every_column_says_what_it_holds():
    for model in apps.get_app_config("lifecycle_app").get_models():
        for field in model._meta.local_fields:
            assert field.db_comment, f"{model.__name__}.{field.name}"


def test_no_foreign_key_locks_a_parent(database: None):
    for model in apps.get_app_config("lifecycle_app").get_models():
        for field in model._meta.local_fields:
            if isinstance(field, models.ForeignKey):
                assert field.db_constraint is False
        with connection.cursor() as cursor:
            found = connection.introspection.get_constraints(cursor, model._meta.db_table)
        assert not [name for name, about in found.items() if about["foreign_key"]]
