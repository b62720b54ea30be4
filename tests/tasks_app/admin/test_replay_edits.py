"""Replaying a task on the admin site with another payload, a corrected signal or fewer recorded steps."""

import json
from typing import Any

import pytest
from django.test import Client

from tasks_app.admin.task_actions import bulk_selection
from tasks_app.contract.rulings import Report
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.controls import replays
from tasks_app.domain.workflows.inheritance import Edits
from tasks_app.errors import FailedPrecondition, IdempotencyConflict
from tasks_app.limits import PAYLOAD_BYTES_MAX, SIGNAL_PAYLOAD_BYTES_MAX
from tasks_app.models import AuditEntry, Step, Task
from tasks_app.rules.attempt_items import StepEvent
from tasks_app.states import Steps
from tests.support.in_turn import in_turn
from tests.tasks_app import factories as f
from tests.tasks_app.admin.world import World, address, detail, form_of, send, task, text, url

DEADLINE = '{"until": "2020-01-01T00:00:00.000000-00:01"}'
CHILDREN = json.dumps({"parent": "a" * 32, "children": ""})


def once(offer: Any, name: str) -> None:
    f.step(offer, name, StepEvent.BEGUN)
    f.step(offer, name, result='"done"')


@pytest.fixture
def order(world: World) -> Task:
    """A failed workflow with each kind of record, before and after its signal."""
    offer = world.started(payload='{"order": 1}')
    f.step(offer, "price", result="120")
    once(offer, "charge")
    f.step(offer, "approved", result=DEADLINE)
    f.signal(world.tenant, offer, "approved", '{"bye": "ann"}')
    f.step(offer, "label", result='"for nobody"')
    f.step(offer, "gather 1", result=CHILDREN)
    f.step(offer, "gather 1:ended", result="[]")
    once(offer, "mail")
    f.finish(offer, Report.FAILED)
    return task(f.id_of(offer))


def records(task_id: str) -> dict[str, str | None]:
    return dict(Step.objects.filter(task_id=task_id).order_by("number").values_list("name", "result"))


def replay_of(source: Task) -> Task:
    return task(task(source.pk).replayed_as or "")


def shown_payload(client: Client, source: Task) -> str:
    return client.get(address("task.edit-and-replay", source)).context["form"]["payload"].value()


def errors(response: Any) -> set[str]:
    assert response.status_code == 200
    return set(response.context["form"].errors)


def audit_data(source: Task) -> dict[str, Any]:
    data = json.loads(AuditEntry.objects.get(object_id=source.pk, action="task.replayed").data or "")
    del data["replayed_as"]
    return data


class TestCorrectSignal:
    @pytest.mark.parametrize(("choice", "discarded"), [("keep", {"approved"}), ("repeatable", {"approved", "label"})])
    def test_the_replay_gets_the_new_payload_and_the_original_keeps_the_old(self, order, operator, choice, discarded):
        before = records(order.pk)

        send(operator, "task.correct-signal", order, payload='{"by": 1.10}', steps=choice)

        expected = {name: result for name, result in before.items() if name not in discarded}
        expected["signal:approved"] = '{"by": 1.10}'
        assert list(records(replay_of(order).pk).items()) == list(expected.items())
        assert records(order.pk) == before
        assert Step.objects.get(task=replay_of(order), name="signal:approved").decided_by == operator.user.username

    @pytest.mark.smoke
    def test_waiting_again_discards_the_signal_and_its_deadline(self, order: Task, operator: Client):
        send(operator, "task.correct-signal", order, correction="wait", payload="{", steps="keep")

        assert records(order.pk).keys() - records(replay_of(order).pk).keys() == {"approved", "signal:approved"}
        assert audit_data(order) == {"signal_removed": "approved"}

    def test_a_wait_that_timed_out_can_be_answered(self, world: World, operator: Client):
        offer = world.started()
        f.step(offer, "approved", result=DEADLINE)
        f.step(offer, "approved:over")
        f.finish(offer, Report.FAILED)
        source = task(f.id_of(offer))
        assert "approved (the wait timed out)" in text(operator.get(address("task.correct-signal", source)))

        send(operator, "task.correct-signal", source, payload="true")

        assert records(replay_of(source).pk) == {"signal:approved": "true"}
        assert replay_of(source).steps == Steps.SIGNALS

    def test_a_once_only_step_with_the_name_of_the_signal_is_kept(self, world: World, operator: Client):
        offer = world.started()
        f.step(offer, "approved", StepEvent.BEGUN)
        f.step(offer, "approved", result=DEADLINE)
        f.signal(world.tenant, offer, "approved")
        f.finish(offer, Report.FAILED)
        source = task(f.id_of(offer))

        send(operator, "task.correct-signal", source, correction="wait")

        assert records(replay_of(source).pk) == {"approved": DEADLINE}

    @in_turn(
        ("entered", "field"),
        [
            ({"payload": ""}, "payload"),
            ({"payload": '{"bye": "ann"}'}, "payload"),
            ({"payload": json.dumps("x" * SIGNAL_PAYLOAD_BYTES_MAX)}, "payload"),
            ({"payload": "[" * 64 + "]" * 64}, "payload"),
            ({"signal": "😀"}, "signal"),
            ({"steps": ""}, "steps"),
            ({"steps": "none"}, "steps"),
        ],
    )
    def test_bad_input_is_reported_at_its_field(self, order: Task, operator: Client, entered, field):
        response = send(operator, "task.correct-signal", order, **{"steps": "keep", **entered})

        assert errors(response) == {field}
        assert task(order.pk).replayed_as is None

    def test_it_is_not_offered_without_a_signal(self, world: World, operator: Client):
        source = world.misinformed()
        assert address("task.correct-signal", source) not in text(operator.get(detail(source)))


class TestEditAndReplay:
    def test_the_replay_has_the_new_payload_and_the_audit_log_does_not(self, world: World, operator: Client):
        source = world.failed(payload='{"to": "ann@example.con"}')
        assert (
            "ann@example.con"
            in operator.get(address("task.edit-and-replay", source)).context["form"]["payload"].value()
        )

        response = send(operator, "task.edit-and-replay", source, payload='{\r\n"to": "ann@example.com", "n": 1.10}')

        assert response["Location"] == detail(replay_of(source))
        assert replay_of(source).payload == '{"to":"ann@example.com","n":1.10}'
        assert task(source.pk).payload == source.payload
        assert audit_data(source) == {"payload_edited": True}

    @pytest.mark.parametrize(
        "stored",
        [
            '{"args":[12345678901234567890.10,1E+2,-0],"kwargs":{"to":"a,  b: {\\"c\\\\","名":"\\u5f20\u2028 "}}',
            '{ "a" : [ ],\r\n\t"b": [1, {}] }',
            json.dumps([0] * (PAYLOAD_BYTES_MAX // 2 - 1), separators=(",", ":")),
        ],
        ids=["exact values", "own whitespace", "too large to indent"],
    )
    def test_a_payload_that_is_submitted_as_shown_is_unchanged(self, world: World, operator: Client, stored: str):
        source = world.failed(payload=stored)
        shown = shown_payload(operator, source)
        assert len(shown.encode()) <= PAYLOAD_BYTES_MAX

        send(operator, "task.edit-and-replay", source, payload=shown.replace("\n", "\r\n"))

        assert replay_of(source).payload == stored
        assert audit_data(source) == {}

    def test_the_payload_is_indented_only_in_the_form(self, world: World, operator: Client):
        source = world.failed(payload='{"args":[1.10],"kwargs":{"to":"a, b"}}')
        shown = shown_payload(operator, source)
        assert shown == '{\n  "args": [\n    1.10\n  ],\n  "kwargs": {\n    "to": "a, b"\n  }\n}'

        send(operator, "task.edit-and-replay", source, payload=shown.replace("a, b", "a,  b"))

        assert replay_of(source).payload == '{"args":[1.10],"kwargs":{"to":"a,  b"}}'

    def test_the_operator_must_choose_what_happens_to_recorded_steps(self, order: Task, operator: Client):
        response = send(operator, "task.edit-and-replay", order)

        assert errors(response) == {"steps"}
        assert "“price”, “label”." in text(response) and "“charge”, “mail”." in text(response)

    def test_repeating_repeatable_steps_keeps_once_only_steps_children_and_signals(self, order, operator):
        send(operator, "task.edit-and-replay", order, steps="repeatable")

        assert records(order.pk).keys() - records(replay_of(order).pk).keys() == {"price", "label"}

    def test_a_result_that_resembles_the_record_of_a_wait_is_a_repeatable_step(self, world: World, operator: Client):
        offer = world.started()
        f.step(offer, "offer", result='{"until": "Friday"}')
        f.step(offer, "family", result='{"parent": "Ann", "children": "Bo"}')
        f.finish(offer, Report.FAILED)
        source = task(f.id_of(offer))

        send(operator, "task.edit-and-replay", source, steps="repeatable")

        assert records(replay_of(source).pk) == {}

    @pytest.mark.parametrize(
        "edited", ["[1, 2]", '{"args": [2]}', '{"args": 2, "kwargs": {}}', '{"args": [], "kwargs": {}, "n": 2}']
    )
    def test_changing_the_format_of_a_call_needs_a_confirmation(self, world: World, operator: Client, edited: str):
        source = world.failed(payload='{"args": [1], "kwargs": {}}')

        response = send(operator, "task.edit-and-replay", source, payload=edited)

        assert errors(response) == {"payload"} and "“args”, “kwargs”" in text(response)
        assert 'name="other_format"' in text(response)
        assert task(source.pk).replayed_as is None

        send(operator, "task.edit-and-replay", source, payload=edited, other_format="on")

        assert replay_of(source).payload == edited

    def test_editing_the_arguments_of_a_call_needs_no_confirmation(self, world: World, operator: Client):
        source = world.failed(payload='{"id": "a1", "args": [1], "kwargs": {}, "priority": 0}')
        edited = '{"id": "a1", "args": [], "kwargs": {"n": 2}, "priority": 0}'

        page = operator.get(address("task.edit-and-replay", source))
        without_reason = send(operator, "task.edit-and-replay", source, payload=edited, reason="")
        send(operator, "task.edit-and-replay", source, payload=edited)

        assert "Edit only those values." in text(page) and errors(without_reason) == {"reason"}
        assert 'name="other_format"' not in text(page) + text(without_reason)
        assert replay_of(source).payload == edited

    def test_a_payload_over_the_limit_is_refused(self, world: World, operator: Client):
        response = send(operator, "task.edit-and-replay", world.failed(), payload=json.dumps("x" * PAYLOAD_BYTES_MAX))
        assert errors(response) == {"payload"}

    def test_a_key_cannot_be_reused_with_other_edits(self, world: World):
        source = world.failed()
        replays.replay(world.tenant.principal, source.pk, key="k", edits=Edits(payload="1"))

        assert replays.replay(world.tenant.principal, source.pk, key="k", edits=Edits(payload="1")).deduplicated
        with pytest.raises(IdempotencyConflict):
            replays.replay(world.tenant.principal, source.pk, key="k", edits=Edits(payload="2"))


@in_turn("name", ["task.correct-signal", "task.edit-and-replay"])
def test_editing_needs_the_rights_to_replay_and_to_read_payloads(order: Task, operator: Client, client_of, name: str):
    form = {**form_of(operator, name, order), "steps": "keep"}
    for only in ("replay_task", "read_payload"):
        client = client_of(rights=("view_task", "reconcile_task", "submit_task", only))
        assert client.get(address(name, order)).status_code == 403
        assert client.post(address(name, order), form).status_code == 403


def test_starting_over_needs_a_confirmation_if_it_repeats_a_once_only_step(order: Task, operator: Client):
    assert errors(send(operator, "task.replay", order, steps="none")) == {"checked"}

    send(operator, "task.replay", order, steps="none", checked="on")

    assert records(replay_of(order).pk) == {}
    assert audit_data(order) == {"steps_discarded": "all"}


def test_each_replay_form_warns_about_an_interrupted_step(world: World, operator: Client):
    source = world.half_done()
    send(operator, "task.decide", source, decision="FAILED", result="")

    for name in ("task.replay", "task.edit-and-replay", "task.correct-signal"):
        assert "“charge the card” was interrupted" in operator.get(address(name, source)).context["form"].caution


def test_replaying_many_warns_about_interrupted_steps(world: World, operator: Client, monkeypatch):
    send(operator, "task.decide", world.half_done(), decision="FAILED", result="")
    world.failed()

    for form_tasks_max in (10, 0):
        monkeypatch.setattr(bulk_selection, "FORM_TASKS_MAX", form_tasks_max)
        assert "1 task has a once-only step that was interrupted" in text(operator.get(url("bulk", "replay")))


def test_an_undone_replay_cannot_be_replayed_in_addition_to_its_original(world: World, operator: Client):
    source, principal = world.failed(), world.tenant.principal
    undone = replays.replay(principal, source.pk, key="first").task_id
    replays.undo(principal, source.pk, actor=SYSTEM)

    assert address("task.replay", task(undone)) not in text(operator.get(detail(task(undone))))
    with pytest.raises(FailedPrecondition, match="undone"):
        replays.replay(principal, undone, key="second")
    replays.replay(principal, source.pk, key="third")
    with pytest.raises(FailedPrecondition, match="undone"):
        replays.replay(principal, undone, key="second")


def test_a_step_that_completes_during_the_request_is_not_lost(world: World, monkeypatch):
    offer, accept = world.started(), replays.accept

    def finish_and_accept(*arguments: Any) -> Any:
        once(offer, "charge")
        f.finish(offer, Report.FAILED)
        return accept(*arguments)

    with monkeypatch.context() as patch, pytest.raises(FailedPrecondition, match="replay it again"):
        patch.setattr(replays, "accept", finish_and_accept)
        replays.replay(world.tenant.principal, f.id_of(offer), key="k")

    assert "charge" in records(replays.replay(world.tenant.principal, f.id_of(offer), key="k").task_id)


@pytest.mark.parametrize(("choice", "is_repeated"), [("keep", False), ("none", True)])
def test_only_starting_over_submits_a_published_child_again(world: World, operator: Client, choice, is_repeated):
    def publish(parent: Any) -> bool:
        key = f"child:{parent.task.task_id}:1"
        return not f.accept(world.tenant, key=key, delay_ms=600_000, **f.child_of(parent)).receipt.deduplicated

    publish(first := world.started())
    f.finish(first, Report.FAILED)
    failed = task(f.id_of(first))
    assert "Start over. Submit all child tasks again." in text(operator.get(address("task.replay", failed)))
    send(operator, "task.replay", failed, steps=choice, checked="on", reason="Fixed")
    assert publish(f.run_one(world.tenant)) is is_repeated


@pytest.mark.parametrize("edits", [Edits(payload="2"), Edits(rerun_repeatable=True)])
def test_a_corrected_replay_submits_only_the_children_that_differ(world: World, edits: Edits):
    def publish(parent: Any, *payloads: str) -> list[bool]:
        fields = {"delay_ms": 600_000, **f.child_of(parent)}
        keys = {f"child:{parent.task.task_id}:{number}": payload for number, payload in enumerate(payloads)}
        return [f.accept(world.tenant, key=key, payload=keys[key], **fields).receipt.deduplicated for key in keys]

    publish(first := world.started(), '"a"', '"wrong"')
    f.finish(first, Report.FAILED)
    replays.replay(world.tenant.principal, f.id_of(first), key="k", edits=edits)
    assert publish(f.run_one(world.tenant), '"a"', '"b"') == [True, False]


def test_a_replay_that_has_run_and_is_waiting_cannot_be_undone(world: World, operator: Client):
    """Otherwise the original could be replayed again, without the once-only steps that the first replay completed."""
    source = world.failed()
    send(operator, "task.replay", source)
    offer = f.run_one(world.tenant)
    once(offer, "charge")
    f.wait(offer, "approved")

    assert address("task.undo-retry", source) not in text(operator.get(detail(source)))
    with pytest.raises(FailedPrecondition, match="has started"):
        replays.undo(world.tenant.principal, source.pk, actor=SYSTEM)


def test_sending_a_signal_has_the_size_limit_of_the_api_and_reports_a_wrong_name(world: World, operator: Client):
    waiting = world.waiting()
    assert errors(send(operator, "task.signal", waiting, payload=json.dumps("x" * SIGNAL_PAYLOAD_BYTES_MAX))) == {
        "payload"
    }

    operator.post(address("task.signal", waiting), {**form_of(operator, "task.signal", waiting), "name": "aproved"})

    assert "still waiting for “approved”" in text(operator.get(detail(waiting)))
