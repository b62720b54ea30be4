"""Every named rule of the tables is refused by the database itself, whoever writes.

One row per rule that breaks this rule and no other. A constraint that has no such row here fails the suite.
"""

import itertools
from collections.abc import Collection
from typing import Any

import pytest
from django.apps import apps
from django.contrib.auth import get_user_model
from django.db import IntegrityError, models, transaction

from tasks_app import limits
from tasks_app import models as orbit
from tasks_app.databases.transactions import violated
from tasks_app.states import FINAL_STATES
from tests.support.domain.valid_rows import AT, FAILED, RESERVED, RUNNING, STATES, VALID, Row, an_id, insert
from tests.support.in_turn import in_turn


def exactly_in(states: Collection[str], column: str, value: Any) -> list[Row]:
    """A task of every state that breaks the rule "`column` is set in these states and in no other"."""
    return [{**row, column: None if state in states else value} for state, row in STATES.items()]


def only_in(states: Collection[str], column: str, value: Any) -> list[Row]:
    return [{**row, column: value} for state, row in STATES.items() if state not in states]


# What breaks each CHECK and nothing else, and, for those of a range, what just does not.
QUEUE_AND_APPLICATION: dict[str, list[Row]] = {
    "{0}_max_unfinished_not_negative": [{"max_unfinished": -1}],
    "{0}_max_running_not_negative": [{"max_running": -1}],
    "{0}_unfinished_not_negative": [{"unfinished": -1}],
    "{0}_running_not_negative": [{"running": -1}],
    "{0}_start_rate_is_whole": [
        {"start_rate_starts": 1},
        {"start_rate_per_ms": 1},
        {"start_rate_starts": 0, "start_rate_per_ms": 1},
        {"start_rate_starts": 1, "start_rate_per_ms": 0},
        {"start_rate_starts": limits.START_RATE_STARTS_MAX + 1, "start_rate_per_ms": 1},
        {"start_rate_starts": 1, "start_rate_per_ms": limits.START_RATE_PER_MS_MAX + 1},
    ],
}
BROKEN: dict[str, list[Row]] = {
    **{name.format("application"): rows for name, rows in QUEUE_AND_APPLICATION.items()},
    **{name.format("queue"): rows for name, rows in QUEUE_AND_APPLICATION.items()},
    "namespace_policy_known": [{"policy": "aged", "default_priority": 0}],
    "namespace_default_priority_fits_policy": [
        {"default_priority": 1},
        {"policy": "STRICT", "default_priority": 10},
        {"policy": "STRICT", "default_priority": -10},
    ],
    "namespace_resource_limit_in_range": [{"resource_limit": 0}, {"resource_limit": limits.RESOURCE_LIMIT_MAX + 1}],
    "namespace_weekly_limit_not_negative": [{"weekly_limit": -1}],
    "namespace_max_plans_not_negative": [{"max_plans": -1}],
    "failure_watch_handler_not_empty": [{"handler": ""}],
    "ending_kind_known": [{"kind": "OTHER"}],
    "ending_state_known": [{"state": "READY"}],
    "ending_revision_positive": [{"revision": 0}],
    "ending_event_fits_kind": [{"kind": "FAILURE"}, {"event_type": None}],
    "task_tag_not_empty": [{"tag": ""}],
    "sequence_key_not_empty": [{"sequence_key": ""}],
    "sequence_head_position_positive": [{"head_position": 0}],
    "sequence_head_not_after_last": [{"head_position": 8}, {"head_id": "", "head_position": 9}],
    "sequence_halted_only_with_head": [{"head_id": "", "halted_at": AT}],
    "place_position_positive": [{"position": 0}],
    "schedule_position_not_negative": [{"outbox_position": -1}],
    "webhook_failures_not_negative": [{"failures": -1}],
    "queue_revision_positive": [{"revision": 0}],
    "queue_weight_in_range": [{"weight": 0}, {"weight": 101}],
    "queue_default_priority_in_range": [{"default_priority": 10}, {"default_priority": -10}],
    "queue_retry_priority_known": [{"retry_priority": "RAISE"}],
    "queue_pause_reason_only_when_paused": [{"paused": False, "pause_reason": "tired"}],
    "queue_deleted_accepts_nothing": [
        {"deleted_at": AT},
        {"deleted_at": AT, "max_unfinished": 1},
        {"deleted_at": AT, "max_unfinished": 0, "unfinished": 1},
    ],
    "queue_key_max_running_not_negative": [{"key_max_running": -1}],
    "queue_key_start_rate_is_whole": [
        {f"key_{name}": value for name, value in row.items()}
        for row in QUEUE_AND_APPLICATION["{0}_start_rate_is_whole"]
    ],
    "fairness_key_weight_in_range": [{"weight": 0}, {"weight": 101}],
    "fairness_key_max_running_not_negative": [{"max_running": -1}],
    "fairness_key_tokens_not_negative": [{"tokens": -1}],
    "fairness_key_start_rate_is_whole": QUEUE_AND_APPLICATION["{0}_start_rate_is_whole"],
    "key_backlog_lane_is_claimable": [{"lane": -1}, {"lane": 2}],
    "credential_expires_after_creation": [{"expires_at": AT}],
    "resource_key_held_not_negative": [{"held": -1}],
    "task_state_known": [{"state": "LOST"}],
    "task_retry_mode_known": [{"retry_mode": "MAYBE"}],
    "task_lane_known": [{"lane": -1, "resource_id": 1}, {"lane": 5, "resource_id": 1}],
    "task_priority_in_range": [{"priority": 10}, {"priority": -10, "tier": 10}],
    "task_tier_is_zero_or_minus_priority": [{"priority": 5, "tier": 5}, {"priority": -5, "tier": 0}],
    "task_revision_positive": [{"revision": 0}],
    "task_attempts_not_negative": [{"attempts": -1, "losses": -1}],
    "task_losses_not_negative": [{"losses": -1}],
    "task_yields_not_negative": [{"yields": -1}],
    "task_fencing_token_not_negative": [{"fencing_token": -1}],
    "task_attempts_within_max": [{"attempts": 4}, {"max_attempts": 0}],
    "task_losses_within_attempts": [{"attempts": 1, "losses": 2}],
    "task_back_off_in_range": [
        {"initial_backoff_ms": -1},
        {"initial_backoff_ms": 2, "max_backoff_ms": 1},
        {"max_backoff_ms": limits.RETRY_BACKOFF_MS_MAX + 1},
        {"multiplier": 0},
        {"multiplier": 11},
    ],
    "task_attempt_timeout_in_range": [
        {"attempt_timeout_ms": limits.ATTEMPT_TIMEOUT_MS_MIN - 1},
        {"attempt_timeout_ms": limits.ATTEMPT_TIMEOUT_MS_MAX + 1},
    ],
    "task_lease_iff_leased": exactly_in(("RESERVED", "RUNNING"), "lease_until", AT),
    "task_attempt_id_iff_leased": exactly_in(("RESERVED", "RUNNING"), "attempt_id", an_id(6)),
    "task_session_iff_leased": exactly_in(("RESERVED", "RUNNING"), "session_id", an_id(7)),
    "task_started_at_iff_running": exactly_in(("RUNNING",), "started_at", AT),
    "task_finished_at_iff_ended": exactly_in(FINAL_STATES, "finished_at", AT),
    "task_visible_at_iff_yielded": [{"lane": 3}, {"visible_at": AT}, {"state": "SCHEDULED", "visible_at": AT}],
    "task_lane_fits_state": [
        {"lane": 4},
        {**RESERVED, "lane": 4},
        {"state": "SCHEDULED", "lane": 1, "resource_id": 1},
        {**RESERVED, "lane": 2, "resource_id": 1},
    ],
    "task_keyed_lane_needs_resource": [{"lane": 1}, {"lane": 2}],
    "task_ready_with_resource_is_not_open": [{"resource_id": 1, "lane": 0}],
    "task_cancel_requested_only_once_started": only_in(
        ("RUNNING", "UNKNOWN", *FINAL_STATES), "cancel_requested_at", AT
    ),
    "task_result_only_when_succeeded": only_in(("SUCCEEDED",), "result", "1"),
    "task_error_code_iff_error": [{"error": "{}"}, {"error_code": "X"}],
    "task_failed_has_error": [{**FAILED, "error": None, "error_code": None}],
    "task_replayed_only_from_an_unsuccessful_end": only_in(("FAILED", "EXPIRED", "CANCELED"), "replayed_as", an_id(99)),
    "task_dismissed_only_when_failed": only_in(("FAILED",), "dismissed_at", AT),
    "task_restored_at_within_fencing_token": [{"restored_at": 0}, {"restored_at": AT, "fencing_token": AT - 1}],
    "task_log_dropped_not_negative": [{"dropped": -1}],
    "step_state_known": [{"state": "LOST", "done_at": None}],
    "step_wait_kind_fits": [{"wait_kind": "NAP"}, {"wait_kind": "SLEEP", "state": "SIGNAL"}],
    "step_done_at_iff_done": [{"done_at": None}, {"state": "OPEN"}],
    "inquiry_kind_known": [{"kind": "OTHER"}],
    "inquiry_after_not_negative": [{"after_ms": -1}],
    "inquiry_step_iff_about_step": [{"kind": "STEP"}, {"step": "charge"}],
    "inquiry_finding_has_time": [{"finding": "UNDECIDED"}, {"answered_at": AT}],
    "alert_claimed_iff_claim": [{"claim_id": an_id(9)}, {"claimed": "{}"}],
    "attempt_number_positive": [{"number": 0}],
    "attempt_fencing_token_positive": [{"fencing_token": 0}],
    "attempt_finished_at_iff_over": [{"finished_at": AT}, {"state": "LOST"}],
    "attempt_progress_in_range": [{"progress_percent": -1}, {"progress_percent": 101}],
    "attempt_has_ended_true_or_null": [{"has_ended": False}],
    "attempt_late_report_has_time": [{"late_report": "{}"}, {"late_report_at": AT}],
    "idempotency_record_has_receipt_or_selection": [
        {"task_id": None},
        {"queue_id": None},
        {"selection": "[]"},
        {"task_id": None, "queue_id": None},
    ],
    "event_state_known": [{"state": "LOST"}],
    "event_revision_positive": [{"revision": 0}],
    "audit_actor_kind_known": [{"actor_kind": "GHOST"}],
    "bulk_verb_known": [{"verb": "DELETE"}],
    "bulk_part_not_negative": [{"part": -1}],
    "bulk_only_first_part_runs": [{"part": 1, "run_at": 1}],
    "bulk_selected_positive": [{"selected": 0}],
    "bulk_results_within_selection": [{"done": 2, "refused": 1}, {"done": -1}, {"refused": -1}],
    "plan_revision_positive": [{"revision": 0}],
    "plan_active_version_exists": [{"active_version": 2, "versions": 1}, {"active_version": 0}],
    "plan_paused_fires_nothing": [{"paused": True, "next_fire_at": AT}],
    "plan_removed_fires_nothing": [{"removed": True, "source": "shop", "next_fire_at": AT}, {"removed": True}],
    "plan_deleted_fires_nothing": [{"deleted_at": AT}, {"deleted_at": 1, "paused": True, "last_fired_at": 2}],
    "plan_version_positive": [{"version": 0}],
    "plan_firing_status_known": [{"status": "LATE"}],
    "plan_firing_accepted_has_task": [{"status": "ACCEPTED"}, {"status": "MISSED", "task_id": an_id(5)}],
    "plan_firing_refused_has_error": [{"status": "REFUSED"}, {"status": "MISSED", "error": "{}"}],
    "node_state_known": [{"state": "DEAD"}],
}  # fmt: skip
# The very edge of the ranges is allowed.
ALLOWED: dict[type[models.Model], list[Row]] = {
    orbit.Application: [{"start_rate_starts": 1, "start_rate_per_ms": 1}, {"max_unfinished": 0, "max_running": 0}],
    orbit.Queue: [
        {"start_rate_starts": limits.START_RATE_STARTS_MAX, "start_rate_per_ms": limits.START_RATE_PER_MS_MAX,
         "start_level": limits.START_RATE_STARTS_MAX * limits.START_RATE_PER_MS_MAX * 1000},
        {"weight": 100, "default_priority": -9, "retry_priority": "LOWER"},
        {"paused": True, "pause_reason": "tired"},
        {"key_max_running": 0, "key_start_rate_starts": 1, "key_start_rate_per_ms": 1},
    ],
    orbit.FairnessKey: [{"weight": 100, "max_running": 0, "tokens": 0, "start_rate_starts": 1, "start_rate_per_ms": 1}],
    orbit.KeyBacklog: [{"lane": 1}],
    orbit.Namespace: [
        {"policy": "STRICT", "default_priority": -9, "resource_limit": limits.RESOURCE_LIMIT_MAX},
        {"policy": "STRICT", "default_priority": 9, "weekly_limit": 0},
    ],
    orbit.Credential: [{"expires_at": AT + 1}],
    orbit.Task: [
        *STATES.values(),
        {"priority": 9, "tier": 0},
        {"priority": -9, "tier": 9},
        {"priority": 9, "tier": -9},
        {"resource_id": 1, "lane": 1},
        {"resource_id": 1, "lane": 2},
        {"resource_id": 1, "lane": 3, "visible_at": AT},
        {"lane": 3, "visible_at": AT},
        {**RESERVED, "resource_id": 1},
        {"attempts": 3, "losses": 3},
        {"max_backoff_ms": limits.RETRY_BACKOFF_MS_MAX, "initial_backoff_ms": 86_400_000, "multiplier": 10},
        {"attempt_timeout_ms": limits.ATTEMPT_TIMEOUT_MS_MIN},
        {"attempt_timeout_ms": limits.ATTEMPT_TIMEOUT_MS_MAX},
        {**RUNNING, "cancel_requested_at": AT},
        {**STATES["UNKNOWN"], "cancel_requested_at": AT},
        {**FAILED, "replayed_as": an_id(99), "dismissed_at": AT},
        {"error": "{}", "error_code": "X"},
    ],
    orbit.Attempt: [
        {"state": "LOST", "finished_at": AT, "late_report": "{}", "late_report_at": AT},
        {"progress_percent": 0},
        {"progress_percent": 100},
    ],
    orbit.IdempotencyRecord: [{"task_id": None, "queue_id": None, "selection": "[]"}],
    orbit.TaskSequence: [{"head_id": "", "head_position": 8}, {"last_position": 9, "halted_at": AT}],
    orbit.Plan: [{"paused": True}, {"active_version": 2, "versions": 2, "next_fire_at": AT}],
    orbit.PlanFiring: [{"status": "ACCEPTED", "task_id": an_id(5)}, {"status": "REFUSED", "error": "{}"}],
}  # fmt: skip

MODELS = [model for model in apps.get_app_config("tasks_app").get_models() if model._meta.constraints]
CONSTRAINTS = [(model, constraint) for model in MODELS for constraint in model._meta.constraints]
CHECKS = [(model, check) for model, check in CONSTRAINTS if isinstance(check, models.CheckConstraint)]
UNIQUES = [(model, unique) for model, unique in CONSTRAINTS if isinstance(unique, models.UniqueConstraint)]


# What no row can break alone: which of the two is named is the server's choice.
BROKEN_TOO = {
    "namespace_policy_known": ["namespace_default_priority_fits_policy"],
    "task_lane_known": ["task_lane_fits_state", "task_ready_with_resource_is_not_open"],
}


def test_every_check_has_a_row_that_it_refuses_and_no_row_is_for_a_check_that_is_gone():
    assert {constraint.name for _, constraint in CHECKS} == set(BROKEN)
    assert set(MODELS) == set(VALID)


@in_turn("model", MODELS)
def test_a_row_that_keeps_the_rules_is_taken(database: None, model: type[models.Model]):
    for row in [{}, *ALLOWED.get(model, ())]:
        insert(model, row)


@in_turn(
    ("model", "name", "row"),
    [(model, check.name, row) for model, check in CHECKS for row in BROKEN.get(check.name, ())],
)
def test_a_row_that_breaks_a_rule_is_refused_by_that_rule(
    database: None, model: type[models.Model], name: str, row: Row
):
    with pytest.raises(IntegrityError) as refused:
        insert(model, row)
    assert violated(refused.value, name, *BROKEN_TOO.get(name, ()))
    assert not violated(refused.value, "another")


@in_turn(("model", "constraint"), UNIQUES)
def test_an_identity_is_taken_once(database: None, model: type[models.Model], constraint: models.UniqueConstraint):
    """A second row that differs in everything else is refused; one that differs in any part of the identity is not."""
    columns = [model._meta.get_field(field).attname for field in constraint.fields]
    with pytest.raises(IntegrityError) as refused:
        insert(model, {}, _another(model, number=1, but=columns))
    assert violated(refused.value, constraint.name)
    assert not violated(refused.value, "another")
    for column in columns:
        insert(model, {}, _another(model, number=2, but=[other for other in columns if other != column]))


def test_a_value_that_reads_like_a_constraint_is_not_taken_for_one(database: None):
    """The server quotes the duplicate value: a user chose it."""
    name = "' for key 'queue_name_unique'"
    with pytest.raises(IntegrityError) as refused:
        insert(orbit.Application, {"name": name}, {"application_id": an_id(9), "name": name})
    assert violated(refused.value, "application_name_unique")
    assert not violated(refused.value, "queue_name_unique")


def test_a_primary_key_and_a_column_declared_unique_are_known_too(database: None):
    with pytest.raises(IntegrityError) as refused:
        insert(orbit.Application, {}, {"name": "another"})
    assert violated(refused.value, "PRIMARY")
    users = get_user_model().objects
    with pytest.raises(IntegrityError) as refused, transaction.atomic():
        users.create(username="somebody")
        users.create(username="somebody")
    assert violated(refused.value, "username")


def test_what_a_column_cannot_hold_is_no_broken_constraint(database: None):
    with pytest.raises(IntegrityError) as refused:
        insert(orbit.Application, {"name": None})
    assert not violated(refused.value)


_numbers = itertools.count(1_000)


def _another(model: type[models.Model], *, number: int, but: list[str]) -> Row:
    """A row that shares nothing with the valid one that could be an identity, but for the columns in `but`."""
    row: Row = {}
    identities = {model._meta.pk.attname}
    for owner, unique in UNIQUES:
        identities |= {model._meta.get_field(field).attname for field in unique.fields if owner is model}
    for name in identities - set(but):
        value = VALID[model].get(name)
        if isinstance(value, bool):
            row[name] = not value
        elif name == "lane":
            row[name] = 1
        elif name == "tier":
            row[name] = number
        elif isinstance(value, int):
            row[name] = value + next(_numbers)
        elif isinstance(value, bytes):
            row[name] = bytes([number]) * 32
        elif name == "operation":
            row[name] = "task.replay"
        elif (model, name) == (orbit.FeedPruning, "kind"):
            row[name] = "OPERATION"
        elif isinstance(value, str):
            row[name] = an_id(next(_numbers))
    return row
