"""The published documents describe the codec."""

from typing import get_args

import pytest
from jsonschema import Draft202012Validator

from tasks_app.contract.worker_frames import WorkerMessage
from tests.support.json_documents import objects, resolve
from tests.workers_app.protocol.frames import ATTEMPT_ID, CLIENT_FRAMES, fits_schema, held, with_items
from workers_app.protocol.schema import ANSWERS, SERVER_MESSAGES, UNSOLICITED, worker_asyncapi, worker_schema


def test_schema_is_a_valid_2020_12_schema() -> None:
    Draft202012Validator.check_schema(worker_schema())


def test_every_client_message_has_a_schema_an_example_and_a_reader() -> None:
    assert set(ANSWERS) == set(CLIENT_FRAMES) == {frame.__struct_config__.tag for frame in get_args(WorkerMessage)}


def test_every_object_of_the_protocol_is_closed() -> None:
    schemas = [one for one in objects(worker_schema()["$defs"]) if one.get("type") == "object"]
    assert {schema["additionalProperties"] for schema in schemas} == {False}


def test_every_client_message_but_hello_carries_seq_and_every_answer_but_welcome_re() -> None:
    definitions = worker_schema()["$defs"]
    for question, answer in ANSWERS.items():
        assert ("seq" in definitions[question]["required"]) == (question != "hello")
        assert ("re" in definitions[answer]["required"]) == (answer != "welcome")
    assert not any("re" in definitions[name]["required"] for name in UNSOLICITED)


def test_worker_and_server_messages_are_distinguished() -> None:
    assert fits_schema({"type": "drain", "seq": 1}, "worker_message")
    assert not fits_schema({"type": "drain", "seq": 1}, "server_message")
    assert fits_schema({"type": "drain"}, "server_message")
    assert not fits_schema({"type": "drain"}, "worker_message")


def test_schema_refuses_a_combination_that_is_invalid() -> None:
    assert not fits_schema(with_items("finish", held(outcome="FAILED")))
    assert not fits_schema(with_items("finish", held(outcome="SUCCEEDED", retryable=True)))


@pytest.mark.parametrize("ending", [{"state": "SUCCEEDED"}, {"revision": "3"}, {"state": "DONE", "revision": "3"}])
def test_schema_refuses_an_incomplete_answer(ending: dict[str, str]) -> None:
    item = {"attempt_id": ATTEMPT_ID, "status": "COMMITTED", **ending}
    assert not fits_schema({"type": "finished", "re": 1, "items": [item]}, "server_message")


def test_asyncapi_names_both_directions_of_the_one_address() -> None:
    document = worker_asyncapi()
    assert document["asyncapi"] == "3.1.0"
    assert {channel["address"] for channel in document["channels"].values()} == {"/v1/workers/connect"}
    assert set(document["channels"]["worker"]["messages"]) == set(ANSWERS)
    assert set(document["channels"]["server"]["messages"]) == set(SERVER_MESSAGES)


@pytest.mark.parametrize("name", ANSWERS)
def test_asyncapi_reports_what_answers_what_and_by_which_number(name: str) -> None:
    document = worker_asyncapi()
    operation = document["operations"][f"receive_{name}"]
    replies = [reference["$ref"].rsplit("/", 1)[1] for reference in operation["reply"]["messages"]]
    assert replies == [ANSWERS[name], "node_error"]
    if name != "hello":
        asked, answered = (document["components"]["messages"][word]["correlationId"] for word in (name, ANSWERS[name]))
        assert resolve(document, asked["$ref"])["location"] == "$message.payload#/seq"
        assert resolve(document, answered["$ref"])["location"] == "$message.payload#/re"


def test_asyncapi_validates_the_same_messages() -> None:
    document = worker_asyncapi()
    for name, frame in CLIENT_FRAMES.items():
        reference = document["components"]["messages"][name]["payload"]["$ref"]
        schema = {"$ref": reference, "components": document["components"]}
        assert Draft202012Validator(schema).is_valid(frame)
        assert not Draft202012Validator(schema).is_valid(frame | {"more": 1})
