"""What a worker may say, and what becomes of it where it is wrong."""

import json
from contextlib import suppress
from hashlib import sha256
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks_app.contract.rulings import Report
from tasks_app.limits import HORIZON_MS_MAX, JSON_DEPTH_MAX, RESULT_BYTES_MAX
from tasks_app.rules.attempt_items import NO_TASK_ID, NO_TOKEN, AttemptRef, ErrorReport, FinishItem, Item, RenewItem
from tasks_app.states import Policy
from tests.workers_app.protocol.frames import (
    ANY_JSON,
    ATTEMPT_ID,
    CLIENT_FRAMES,
    OTHER_ATTEMPT_ID,
    QUEUE_ID,
    SESSION_ID,
    Frame,
    canceled,
    failed,
    fits_schema,
    held,
    hello,
    parse,
    refusal,
    succeeded,
    with_items,
)
from workers_app.protocol import client_messages as messages
from workers_app.protocol.client_messages import Capability, Hello, LogItem, parse_client_message
from workers_app.protocol.closing import ProtocolError

HELD = AttemptRef(NO_TASK_ID, ATTEMPT_ID, 7, "")


def items(kind: str, *sent: Frame | str) -> Any:
    """The items of a message as they are parsed; a string is an item's JSON text."""
    texts = ",".join(item if isinstance(item, str) else json.dumps(item) for item in sent)
    return vars(parse_client_message(f'{{"type":"{kind}","seq":5,"items":[{texts}]}}'))["items"]


def one(kind: str, item: Frame | str) -> Any:
    return items(kind, item)[0]


def with_raw(item: Frame, raw: str) -> str:
    """The text of the item, with `raw` in place of the string "RAW"."""
    return json.dumps(item).replace('"RAW"', raw)


# -- Every message


@pytest.mark.smoke
@pytest.mark.parametrize("name", CLIENT_FRAMES)
def test_every_message_is_taken_and_fits_the_published_schema(name: str) -> None:
    assert fits_schema(CLIENT_FRAMES[name])
    assert type(parse(CLIENT_FRAMES[name])).__name__.lower() == name


def test_hello_carries_all_that_the_worker_said_and_defaults_for_the_rest() -> None:
    more = {"resource_keys": True, "normal_reserved_slots": 2, "session_id": SESSION_ID, "sdk": "orbit-sdk/1.0"}
    full, plain = parse(hello(**more)), parse(hello())
    assert fits_schema(hello(**more))
    assert (plain.worker_name, plain.capacity, plain.queues) == ("reports-1", 8, (QUEUE_ID,))
    assert list(plain.capabilities()) == [Capability("object.prepare", "v1")]
    assert [getattr(full, name) for name in more] == list(more.values())
    assert [getattr(plain, name) for name in more] == [False, 0, None, ""]


def test_simple_messages_carry_their_sequence_number() -> None:
    assert parse(CLIENT_FRAMES["heartbeat"]) == messages.Heartbeat(seq=5)
    assert parse(CLIENT_FRAMES["resize"]) == messages.Resize(seq=5, capacity=4)
    assert parse(CLIENT_FRAMES["drain"]) == messages.Drain(seq=5)
    assert parse(CLIENT_FRAMES["start"]) == messages.Start(seq=5, items=(Item(HELD),))
    assert parse(CLIENT_FRAMES["release"]) == messages.Release(seq=5, items=(Item(HELD),))
    assert parse(CLIENT_FRAMES["log"]) == messages.Log(seq=5, items=(LogItem(HELD, "INFO begins\n", 2),))


@pytest.mark.parametrize("seq", [1, 2**53, 2**63 - 1])
def test_sequence_numbers_may_come_in_any_order_and_size(seq: int) -> None:
    assert parse({"type": "heartbeat", "seq": seq}) == messages.Heartbeat(seq=seq)


# -- Faults that end the connection


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "null",
        '"hello"',
        "7",
        '{"type":"heartbeat","seq":1} x',
        '{"type":"heartbeat","seq":1,"seq":2}',
        '{"type":"heartbeat","seq":NaN}',
        '\ufeff{"type":"heartbeat","seq":1}',
        '{"type":"heartbeat\\ud800","seq":1}',
        '{"type":"finish","seq":1,"items":[{"attempt_id":"a","fencing_token":"1","outcome":"LOST","outcome":"LOST"}]}',
        '{"type":"finish","seq":1,"items":[],"items":[{"attempt_id":"a","fencing_token":"1","outcome":"CANCELED"}]}',
        '{"type":"start","seq":1,"items":[{"attempt_id":"\\ud800","fencing_token":"1"}]}',
        pytest.param('{"type":"finish","seq":1,"items":' + "[" * 100_000, id="brackets that never close"),
    ],
)
def test_text_that_is_not_strict_json_ends_the_connection(text: str) -> None:
    assert refusal(text).message


SPOILED: list[tuple[str, Frame]] = [
    ("unknown type", {"type": "hallo", "seq": 5}),
    ("a server's word", {"type": "welcome", "seq": 5}),
    ("type in another case", {"type": "Heartbeat", "seq": 5}),
    ("type missing", {"seq": 5}),
    ("type not a string", {"type": 5, "seq": 5}),
    ("seq missing", {"type": "heartbeat"}),
    ("seq 0", {"type": "heartbeat", "seq": 0}),
    ("seq negative", {"type": "heartbeat", "seq": -1}),
    ("seq a string", {"type": "heartbeat", "seq": "5"}),
    ("seq a float", {"type": "heartbeat", "seq": 5.5}),
    ("seq true", {"type": "heartbeat", "seq": True}),
    ("seq null", {"type": "heartbeat", "seq": None}),
    ("seq past 64 bits", {"type": "heartbeat", "seq": 2**63}),
    ("unknown field", {"type": "heartbeat", "seq": 5, "note": "x"}),
    ("hello with seq", hello(seq=5)),
    ("hello unknown field", hello(queue=QUEUE_ID)),
    ("hello field in another case", hello(SDK="x")),
    ("min_server_version with a patch number", hello(min_server_version="2.0.0")),
    ("protocol 2", hello(protocol=2)),
    ("protocol a string", hello(protocol="1")),
    ("worker_name empty", hello(worker_name="")),
    ("worker_name of 129", hello(worker_name="w" * 129)),
    ("worker_name with a control character", hello(worker_name="a\nb")),
    ("worker_name with a blank at its end", hello(worker_name="a ")),
    ("worker_name a number", hello(worker_name=7)),
    ("capacity 0", hello(capacity=0)),
    ("capacity 1001", hello(capacity=1001)),
    ("capacity a float", hello(capacity=1.5)),
    ("no queues", hello(queues=[])),
    ("513 queues", hello(queues=[f"{n:032x}" for n in range(513)])),
    ("a queue without a name", hello(queues=[""])),
    ("a queue twice", hello(queues=[QUEUE_ID, QUEUE_ID])),
    ("queues null", hello(queues=None)),
    ("no handlers", hello(handlers=[])),
    ("4097 handlers", hello(handlers=[{"handler": f"h{n}", "handler_version": "1"} for n in range(4097)])),
    ("a handler without version", hello(handlers=[{"handler": "h"}])),
    ("a handler as string", hello(handlers=["h"])),
    ("a handler twice", hello(handlers=[{"handler": "h", "handler_version": "1"}] * 2)),
    ("an empty handler", hello(handlers=[{"handler": "", "handler_version": "1"}])),
    ("a handler_version of 129", hello(handlers=[{"handler": "h", "handler_version": "v" * 129}])),
    ("resource_keys a string", hello(resource_keys="yes")),
    ("resource_keys null", hello(resource_keys=None)),
    ("normal_reserved_slots negative", hello(normal_reserved_slots=-1)),
    ("session_id not an id", hello(session_id="x")),
    ("session_id null", hello(session_id=None)),
    ("sdk of 129", hello(sdk="s" * 129)),
    ("resize without capacity", {"type": "resize", "seq": 5}),
    ("resize to -1", {"type": "resize", "seq": 5, "capacity": -1}),
    ("resize to 1001", {"type": "resize", "seq": 5, "capacity": 1001}),
    ("drain with a field", {"type": "drain", "seq": 5, "running": 1}),
    ("start without items", {"type": "start", "seq": 5}),
    ("start with no item", with_items("start")),
    ("start with 65 items", with_items("start", *[held()] * 65)),
    ("renew with 65 items", with_items("renew", *[held()] * 65)),
    ("finish with 65 items", with_items("finish", *[succeeded()] * 65)),
    ("step with 65 items", with_items("step", *[held(name="a", event="DONE")] * 65)),
    ("step without items", with_items("step")),
    ("step with an event that is none", with_items("step", held(name="a", event="STARTED"))),
    ("release with 65 items", with_items("release", *[held()] * 65)),
    ("items an object", {"type": "start", "seq": 5, "items": {}}),
    ("an item that is no object", {"type": "start", "seq": 5, "items": ["x"]}),
    ("an item without token", with_items("start", {"attempt_id": ATTEMPT_ID})),
    ("an item without attempt", with_items("release", {"fencing_token": "1"})),
    ("an item with more", with_items("start", held(outcome="SUCCEEDED"))),
    ("a token as number", with_items("start", held(fencing_token=7))),
    ("an attempt as number", with_items("start", held(attempt_id=7))),
    ("bad data beside an unknown field", with_items("finish", succeeded(result="\ud83d", output=1))),
    ("bad data beside a bad token", with_items("finish", succeeded(result="\ud83d", fencing_token=7))),
    ("next without a token", with_items("finish", succeeded(next={"attempt_id": ATTEMPT_ID}))),
    ("half a character as a field", with_items("finish", succeeded(**{"\ud83d": 1}))),
    ("a result in a renewal", with_items("renew", held(result=1))),
    ("a finding that is none", CLIENT_FRAMES["answer"] | {"finding": "MAYBE"}),
    ("outcome missing", with_items("finish", held())),
    ("outcome unknown", with_items("finish", held(outcome="DONE"))),
    ("outcome in another case", with_items("finish", held(outcome="succeeded"))),
    ("outcome null", with_items("finish", held(outcome=None))),
    ("finish with more", with_items("finish", succeeded(output=1))),
]


@pytest.mark.parametrize("frame", [frame for _, frame in SPOILED], ids=[name for name, _ in SPOILED])
def test_what_does_not_validate_ends_the_connection(frame: Frame) -> None:
    assert refusal(frame).message


@pytest.mark.parametrize(
    ("frame", "field"),
    [
        (hello(capacity=0), "capacity"),
        (hello(queues=[""]), "queues[0]"),
        (with_items("start", held(), held(attempt_id=7)), "items[1].attempt_id"),
        (with_items("finish", failed(), failed(output=1)), "items[1].output"),
        ({"type": "heartbeat", "seq": 5, "Seq": 6}, "Seq"),
    ],
)
def test_refusal_names_the_field(frame: Frame, field: str) -> None:
    assert refusal(frame).message.startswith(f"{field}: ")


@pytest.mark.parametrize("spoiled", ["2.0", "1e0"])
def test_integers_written_otherwise_are_refused(spoiled: str) -> None:
    assert refusal(f'{{"type":"heartbeat","seq":{spoiled}}}').seq is None
    assert refusal(f'{{"type":"resize","seq":5,"capacity":{spoiled}}}').seq == 5


@pytest.mark.parametrize(
    ("frame", "seq"),
    [
        ({"type": "nonsense", "seq": 9}, 9),
        ({"type": "start", "seq": 9, "items": []}, 9),
        ({"type": "heartbeat", "seq": 9, "note": 1}, 9),
        ({"seq": 9}, 9),
        ({"type": "start", "seq": "9", "items": []}, None),
        ({"type": "start", "items": []}, None),
        (hello(capacity=0), None),
    ],
)
def test_refusal_answers_the_sequence_number_where_it_could_be_read(frame: Frame, seq: int | None) -> None:
    assert refusal(frame).seq == seq


@pytest.mark.parametrize("policy", Policy)
@pytest.mark.parametrize("slots", [0, 1, 7, 8])
def test_normal_reserved_slots_fit_the_policy(policy: Policy, slots: int) -> None:
    message = parse(hello(capacity=8, normal_reserved_slots=slots))
    assert isinstance(message, Hello)
    allowed = slots < 8 if policy == Policy.STRICT else slots == 0
    if allowed:
        message.check_policy(policy)
    else:
        with pytest.raises(ProtocolError):
            message.check_policy(policy)


# -- Faults of one item

DEEPEST_RESULT = "[" * (JSON_DEPTH_MAX - 3) + "]" * (JSON_DEPTH_MAX - 3)  # inside the frame, its items and the item
BAD_JSON = {
    "half a character": r'"hi \ud83d"',
    "half a character in a key": r'{"\ude00": 1}',
    "one level too deep": f"[{DEEPEST_RESULT}]",
    "deeper than Python's stack": '[{"]":' * 20_000 + "1" + "}]" * 20_000,
    "NaN": "[NaN]",
    "a key twice": '{"k":1,"k":2}',
}
# Each place of an item that holds a task's data, and what is wrong there besides BAD_JSON.
DATA_PLACES = {
    "result": ("finish", succeeded(result="RAW"), [f'"{"x" * RESULT_BYTES_MAX}"']),
    "error": ("finish", failed(error="RAW"), ["null", '"boom"', '{"code":"C"}', '{"code":"C","message":"","a":1}']),
    "error.code": ("finish", failed(error={"code": "RAW", "message": "m"}), ["5", r'"\u0000"']),
    "error.message": ("finish", canceled(error={"code": "C", "message": "RAW"}), ["null", r'"\u0000"']),
    "error.details": ("finish", failed(outcome="LOST", error={"code": "C", "message": "m", "details": "RAW"}), []),
    "retryable": ("finish", failed(retryable="RAW"), ['"no"', "null"]),
    "retry_after_ms": ("finish", failed(retry_after_ms="RAW"), ["1.5", "null", "9" * 5000]),
    "wait.until": ("finish", held(outcome="WAITING", wait={"until": "RAW"}), ['"tomorrow"', "null"]),
    "wait.signals": ("finish", held(outcome="WAITING", wait={"signals": ["RAW"]}), ["7", r'"\u0000"']),
    "snooze.after_ms": ("finish", held(outcome="WAITING", snooze={"after_ms": "RAW"}), ["0.5", "-1"]),
    "snooze.hold": ("finish", held(outcome="WAITING", snooze={"after_ms": 1, "hold": "RAW"}), ['"all"']),
    "name": ("step", held(name="RAW", event="BEGUN"), ["7", r'"\u0000"']),
    "result ": ("step", held(name="a", event="DONE", result="RAW"), []),
    "reconcile.call": ("step", held(name="a", event="BEGUN", reconcile={"after_ms": 0, "call": "RAW"}), []),
    "progress": ("renew", held(progress="RAW"), ["null", '{"message":"x"}', '{"percent":1,"eta":2}']),
    "progress.percent": ("renew", held(progress={"percent": "RAW"}), ["33.3", "null", '"50"']),
    "progress.message": ("renew", held(progress={"percent": 1, "message": "RAW"}), ["2", r'"\u0000"']),
}


@pytest.mark.parametrize("place", DATA_PLACES)
def test_bad_data_spoils_only_its_item_and_is_named(place: str) -> None:
    kind, item, more = DATA_PLACES[place]
    sound = CLIENT_FRAMES[kind]["items"][0]
    for raw in (*BAD_JSON.values(), *more):
        before, spoiled, after = items(kind, sound, with_raw(item, raw), sound)
        reason = spoiled.progress_fault if kind == "renew" else spoiled.fault.message
        assert reason.startswith(place.strip()), raw[:40]
        assert spoiled.ref == HELD
        assert before == after == one(kind, sound)


def test_the_deepest_result_survives_beside_one_that_is_deeper() -> None:
    deepest, deeper = (with_raw(succeeded(result="RAW"), raw) for raw in (DEEPEST_RESULT, f"[{DEEPEST_RESULT}]"))
    assert items("finish", deepest, deeper)[0].result == DEEPEST_RESULT


@pytest.mark.parametrize("raw", BAD_JSON.values(), ids=BAD_JSON)
def test_an_answer_with_bad_data_is_invalid(raw: str) -> None:
    reply = parse_client_message(with_raw(CLIENT_FRAMES["answer"] | {"result": "RAW"}, f"[[{raw}]]")).reply
    assert (reply.task_id, reply.result) == (ATTEMPT_ID, None)
    assert reply.fault.message.startswith("result")


@pytest.mark.parametrize(
    ("members", "stored"),
    [
        ({"text": "hi \ud83d\0 😀"}, "hi \ufffd\ufffd 😀\n"),
        ({"text": "a\0"}, "a\ufffd\n"),
        ({"text": 7}, "[invalid log item: text: must be a string]\n"),
        ({"text": "a", "dropped": -1}, "a\n[invalid log item: dropped: must be 0 to 1000000]\n"),
    ],
)
def test_a_log_keeps_what_it_can(members: Frame, stored: str) -> None:
    assert [item.text for item in items("log", held(**members), held(text="other"))] == [stored, "other\n"]


@pytest.mark.parametrize(
    "change",
    [
        {"attempt_id": "x"},
        {"attempt_id": ""},
        {"attempt_id": ATTEMPT_ID.upper()},
        {"fencing_token": ""},
        {"fencing_token": "0"},
        {"fencing_token": "07"},
        {"fencing_token": "-7"},
        {"fencing_token": "7.0"},
        {"fencing_token": " 7"},
        {"fencing_token": "٧"},
        {"fencing_token": "x\0"},
        {"fencing_token": str(2**63)},
        {"fencing_token": "9" * 5000},
    ],
)
@pytest.mark.parametrize("kind", ["start", "renew", "release", "finish"])
def test_ids_and_tokens_that_orbit_never_issued_are_lost_and_spoil_no_other_item(
    kind: str, change: dict[str, str]
) -> None:
    base = succeeded() if kind == "finish" else held()
    assert [item.ref.fencing_token for item in items(kind, base | change, base)] == [NO_TOKEN, 7]


@pytest.mark.parametrize("token", [1, 10**18 - 1, 10**18, 2**63 - 1])
def test_tokens_reach_to_63_bits(token: int) -> None:
    assert one("start", held(fencing_token=str(token))).ref.fencing_token == token


def test_an_unusual_item_changes_nothing_for_the_usual_ones_alongside_it() -> None:
    usual = [succeeded(), succeeded(result=None), succeeded(attempt_id=OTHER_ATTEMPT_ID, fencing_token="12")]
    mixed = items("finish", usual[0], failed(), usual[1], succeeded(result=7), usual[2])
    assert mixed[::2] == items("finish", *usual)
    assert mixed[3].result == "7"


def test_escaped_names_and_values_are_read_as_what_they_mean() -> None:
    item = rf'{{"attempt\u005fid":"{ATTEMPT_ID}","fencing_token":"\u0037"}}'
    text = rf'{{"t\u0079pe":"st\u0061rt","seq":5,"items":[{item}]}}'
    assert parse_client_message(text) == messages.Start(seq=5, items=(Item(HELD),))


def test_an_attempt_id_that_is_none_is_echoed_cut_short() -> None:
    assert one("start", held(attempt_id="x" * 1000)).attempt_id == "x" * 64


@pytest.mark.parametrize(
    ("progress", "taken"),
    [
        ({"percent": 0}, True),
        ({"percent": 100}, True),
        ({"percent": -1}, False),
        ({"percent": 101}, False),
        ({"percent": 1, "message": "m" * 1000}, True),
        ({"percent": 1, "message": "m" * 1001}, False),
        ({"percent": 1, "message": "a\0b"}, False),
    ],
)
def test_a_progress_out_of_its_bounds_is_not_taken_and_the_lease_is_renewed_all_the_same(
    progress: Frame, taken: bool
) -> None:
    item = one("renew", held(progress=progress))
    assert (item.progress_fault is None) is taken
    assert item == (RenewItem(HELD, **progress) if taken else RenewItem(HELD, progress_fault=item.progress_fault))


def test_a_renewal_needs_no_progress() -> None:
    assert one("renew", held()) == RenewItem(HELD)


def waiting(**wait: Any) -> Frame:
    return held(outcome="WAITING", wait=wait)


# (name, item, code of INVALID or None)
FINISHES: list[tuple[str, Frame, str | None]] = [
    ("SUCCEEDED", succeeded(), None),
    ("SUCCEEDED with result", succeeded(result=[1]), None),
    ("SUCCEEDED with null", succeeded(result=None), None),
    ("SUCCEEDED with error", succeeded(error={"code": "C", "message": "m"}), "INVALID_ARGUMENT"),
    ("SUCCEEDED with retryable", succeeded(retryable=True), "INVALID_ARGUMENT"),
    ("SUCCEEDED with retry_after_ms", succeeded(retry_after_ms=1), "INVALID_ARGUMENT"),
    ("SUCCEEDED with 256 KiB", succeeded(result="x" * (RESULT_BYTES_MAX - 2)), None),
    ("SUCCEEDED with more than 256 KiB", succeeded(result="x" * (RESULT_BYTES_MAX - 1)), "PAYLOAD_TOO_LARGE"),
    ("FAILED", failed(), None),
    ("FAILED, not retryable", failed(retryable=False), None),
    ("FAILED without error", held(outcome="FAILED"), "INVALID_ARGUMENT"),
    ("FAILED with result", failed(result=1), "INVALID_ARGUMENT"),
    ("FAILED with result null", failed(result=None), "INVALID_ARGUMENT"),
    ("FAILED, code empty", failed(error={"code": "", "message": "m"}), "INVALID_ARGUMENT"),
    ("FAILED, code of 128", failed(error={"code": "C" * 128, "message": "m"}), None),
    ("FAILED, code of 129", failed(error={"code": "C" * 129, "message": "m"}), "INVALID_ARGUMENT"),
    ("FAILED, code not printable", failed(error={"code": "a\tb", "message": "m"}), "INVALID_ARGUMENT"),
    ("FAILED, message empty", failed(error={"code": "C", "message": ""}), None),
    ("FAILED, message of 4096", failed(error={"code": "C", "message": "é" * 4096}), None),
    ("FAILED, message of 4097", failed(error={"code": "C", "message": "é" * 4097}), "INVALID_ARGUMENT"),
    ("FAILED, message with lines", failed(error={"code": "C", "message": "line 1\nline 2\t"}), None),
    ("FAILED, message with U+0000", failed(error={"code": "C", "message": "a\0b"}), "INVALID_ARGUMENT"),
    ("FAILED, details of 64 KiB", failed(error={"code": "C", "message": "m", "details": "x" * 65534}), None),
    ("FAILED, more details", failed(error={"code": "C", "message": "m", "details": "x" * 65535}), "PAYLOAD_TOO_LARGE"),
    ("FAILED, retry_after_ms 0", failed(retry_after_ms=0), None),
    ("FAILED, retry_after_ms of 3,650 days", failed(retry_after_ms=HORIZON_MS_MAX), None),
    ("FAILED, retry_after_ms past them", failed(retry_after_ms=HORIZON_MS_MAX + 1), "INVALID_ARGUMENT"),
    ("FAILED, retry_after_ms negative", failed(retry_after_ms=-1), "INVALID_ARGUMENT"),
    ("FAILED, retry_after_ms of 5000 digits", failed(retry_after_ms=10**300), "INVALID_ARGUMENT"),
    ("CANCELED", canceled(), None),
    ("CANCELED with error", canceled(error={"code": "C", "message": "m"}), None),
    ("CANCELED with result", canceled(result=1), "INVALID_ARGUMENT"),
    ("CANCELED with retryable", canceled(retryable=False), "INVALID_ARGUMENT"),
    ("CANCELED with retry_after_ms", canceled(retry_after_ms=1), "INVALID_ARGUMENT"),
    ("UNKNOWN", failed(outcome="UNKNOWN"), None),
    ("UNKNOWN without error", held(outcome="UNKNOWN"), "INVALID_ARGUMENT"),
    ("UNKNOWN with result", failed(outcome="UNKNOWN", result=1), "INVALID_ARGUMENT"),
    ("UNKNOWN with retryable", failed(outcome="UNKNOWN", retryable=True), "INVALID_ARGUMENT"),
    ("WAITING for a time", waiting(until="2026-12-01T00:00:00+08:00"), None),
    ("WAITING for 16 signals", waiting(signals=["é" * 121] * 16), None),
    ("WAITING for 17 signals", waiting(signals=["x"] * 17), "INVALID_ARGUMENT"),
    ("WAITING for a signal of 122", waiting(signals=["x" * 122]), "INVALID_ARGUMENT"),
    ("WAITING for no signal", waiting(signals=[]), "INVALID_ARGUMENT"),
    ("WAITING for children", waiting(children=True), None),
    ("WAITING for no children", waiting(children=False), "INVALID_ARGUMENT"),
    ("WAITING for nothing", waiting(), "INVALID_ARGUMENT"),
    ("postponed for children", held(outcome="WAITING", wait={"children": True}, postponed=True), "INVALID_ARGUMENT"),
    ("postponed success", held(outcome="SUCCEEDED", postponed=True), "INVALID_ARGUMENT"),
    ("WAITING without wait", held(outcome="WAITING"), "INVALID_ARGUMENT"),
    ("WAITING with result", {**waiting(children=True), "result": 1}, "INVALID_ARGUMENT"),
    ("SUCCEEDED with wait", succeeded(wait={"children": True}), "INVALID_ARGUMENT"),
]


@pytest.mark.parametrize(("item", "code"), [case[1:] for case in FINISHES], ids=[case[0] for case in FINISHES])
def test_finish_is_judged_item_by_item(item: Frame, code: str | None) -> None:
    judged, other = items("finish", item, succeeded(attempt_id=OTHER_ATTEMPT_ID))
    assert (judged.fault and judged.fault.code, other.fault) == (code, None)


def test_a_size_is_counted_in_bytes_as_sent() -> None:
    at_the_limit = "é" * (RESULT_BYTES_MAX // 2 - 1)
    assert one("finish", with_raw(succeeded(result="RAW"), f'"{at_the_limit}"')).fault is None
    assert one("finish", with_raw(succeeded(result="RAW"), f'"{at_the_limit}é"')).fault.code == "PAYLOAD_TOO_LARGE"


def test_finish_takes_its_defaults() -> None:
    assert one("finish", succeeded()) == FinishItem(HELD, Report.SUCCEEDED, "null")
    assert one("finish", canceled()) == FinishItem(HELD, Report.CANCELED, result=None, error=None)
    item = one("finish", failed())
    assert (item.result, item.retryable, item.retry_after_ms) == (None, True, None)


def test_finish_carries_the_error_report() -> None:
    item = one(
        "finish", failed(error={"code": "C", "message": "m", "details": {"a": 1}}, retryable=False, retry_after_ms=9)
    )
    assert item == FinishItem(HELD, Report.FAILED, None, ErrorReport("C", "m", '{"a": 1}'), False, 9)
    # Stored with the attempt: a repeat must be recognised by a node of any version.
    assert item.digest() == sha256(rb'["finish FAILED", null, "C", "m", "{\"a\": 1}", false, 9]').digest()


@pytest.mark.parametrize("digits", ["9007199254740993", "1.10", "1e400", "0.1000000000000000055", "-0", "1" * 5000])
def test_result_and_details_survive_digit_for_digit(digits: str) -> None:
    value = f'{{ "n" : [{digits}] , "s": "\\u00e9\\u0000"}}'
    failure = failed(error={"code": "C", "message": "m", "details": "RAW"})
    first, second = items("finish", with_raw(succeeded(result="RAW"), f" {value} "), with_raw(failure, value))
    assert first.result == second.error.details == value


# -- Properties

_words = st.sampled_from(["type", "seq", "items", "queues", "result", "progress", "percent", *failed()])


@given(st.text() | st.builds(json.dumps, ANY_JSON))
def test_no_text_does_more_than_refuse(text: str) -> None:
    with suppress(ProtocolError):
        parse_client_message(text)


def _places(value: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """The way to every member and element of a frame."""
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [place for key, child in children for place in ((*path, key), *_places(child, (*path, key)))]


def _parent_of(frame: Any, place: tuple[Any, ...]) -> Any:
    for key in place[:-1]:
        frame = frame[key]
    return frame


def _is_clean(frame: Frame) -> bool:
    """Taken, and nothing of it refused."""
    try:
        message = parse(frame)
    except ProtocolError:
        return False
    if isinstance(message, messages.Answer):
        return message.reply.fault is None
    return not any(
        item.ref.fencing_token == NO_TOKEN
        or item.fault
        or getattr(item, "progress_fault", None)
        or "[invalid" in getattr(item, "text", "")
        for item in getattr(message, "items", ())
    )


@pytest.mark.parametrize("until", ["", "x", "2026-13-01T00:00:00Z"])
def test_codec_and_schema_both_refuse_a_wait_until_no_valid_time(until: str) -> None:
    frame = with_items("finish", held(outcome="WAITING", wait={"until": until}))
    assert (_is_clean(frame), fits_schema(frame)) == (False, False)


@given(data=st.data())
def test_codec_and_schema_agree_on_frames_spoiled_in_one_place(data: st.DataObject) -> None:
    """What is printable stands in no schema, so new strings are plain here."""
    frame = json.loads(json.dumps(data.draw(st.sampled_from(list(CLIENT_FRAMES.values())))))
    place = data.draw(st.sampled_from(_places(frame)))
    parent = _parent_of(frame, place)
    act = data.draw(st.sampled_from(["drop", "replace", "add", "rename"]))
    plain = (
        st.none() | st.booleans() | st.integers(-3, 2000) | st.sampled_from(["", "x", "7", "07", QUEUE_ID, "FAILED"])
    )
    value = data.draw(plain | st.lists(plain, max_size=2) | st.dictionaries(_words, plain, max_size=2))
    if act == "replace":
        parent[place[-1]] = value
    elif act == "drop":
        del parent[place[-1]]
    elif isinstance(parent, dict):
        name = data.draw(_words)
        parent[name] = parent.pop(place[-1]) if act == "rename" else value
    assert _is_clean(frame) == fits_schema(frame)


def test_a_worker_that_needs_a_newer_server_is_refused() -> None:
    assert isinstance(parse(hello(min_server_version="1.10")), Hello)

    with pytest.raises(ProtocolError, match=r"min_server_version: .* upgrade the server"):
        parse(hello(min_server_version="10.0"))
