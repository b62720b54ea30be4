"""A pydantic model keeps its type wherever an annotated dataclass does."""

import os
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr, computed_field, field_validator

from orbit_sdk import App, Done, InvalidRequest, SubmitTask, Unknown, chain
from tests.support.python import run_python
from tools.environment import SDK


class Role(Enum):
    USER = 1


class Text(BaseModel):
    text: str


class Quote(BaseModel):
    text: str
    source: HttpUrl


class Call(BaseModel, strict=True, extra="forbid"):
    kind: Literal["call"] = "call"
    id: UUID = Field(default_factory=uuid4)
    tool_name: str = Field(validation_alias="toolName", serialization_alias="tool")
    at: datetime
    took: timedelta
    span: tuple[int, int]

    @computed_field
    @property
    def label(self) -> str:
        return self.tool_name.upper()


class Message(BaseModel):
    model_config = ConfigDict(extra="allow", serialize_by_alias=True)

    role: Role
    parts: list[Text | Quote | Call]
    cost: Decimal
    tokens: int
    by_role: dict[int, float]
    refusal: str | None = None


class Page[T](BaseModel):
    items: list[T]


class Names(RootModel[list[str]]): ...


@dataclass
class Turn:
    message: Message


CALL = Call(toolName="search", at=datetime(2030, 1, 2, tzinfo=UTC), took=timedelta(seconds=1.5), span=(1, 2))
QUOTE = Quote(text="b", source="https://example.com/a")
MESSAGE = Message(
    role=Role.USER, parts=[Text(text="a"), QUOTE, CALL], cost="1.10", tokens=2**70, by_role={1: 0.1}, extra=[1]
)
SEEN = []


@pytest.fixture(autouse=True)
def nothing_seen():
    SEEN.clear()


def message(value: Message) -> Message:
    SEEN.append(value)
    return value


def parts(value: list[Text | Quote] | None) -> list[Text | Quote] | None:
    SEEN.append(value)
    return value


def turn(value: Turn) -> Turn:
    SEEN.append(value)
    return value


def pages(value: dict[str, Page[Text]]) -> dict[str, Page[Text]]:
    SEEN.append(value)
    return value


def names(value: Names) -> Names:
    SEEN.append(value)
    return value


CASES = [
    (message, MESSAGE),
    (parts, [Text(text="a"), QUOTE]),
    (turn, Turn(MESSAGE)),
    (pages, {"first": Page[Text](items=[Text(text="a")])}),
    (names, Names(["a"])),
]


@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"unique": True}], ids=str)
@pytest.mark.parametrize(("function", "value"), CASES)
def test_arguments_and_results(either_kind, options, function, value):
    result = either_kind.send(either_kind.define(**options)(function), value)

    assert [either_kind.value_of(result)] == SEEN == [value]


def lose(order: int) -> Message:
    raise Unknown


def find(order: int):
    return Done(MESSAGE)


def workflow(context) -> list[Message]:
    return [
        context.step("plain", message, MESSAGE),
        context.using(atomic=True).step("atomic", message, MESSAGE),
        context.using(once=True, reconcile=find).step("lost", lose, 1),
        *context.gather([context.child(SEEN[0], [MESSAGE])]),
    ]


def test_steps_and_children(either_kind):
    SEEN.append(either_kind.define(message))

    result = either_kind.send(either_kind.define(steps=True, takes_context=True)(workflow))

    assert either_kind.value_of(result) == [MESSAGE] * 4
    assert SEEN[1:] == [MESSAGE] * 3


def test_flows_pass_a_model_on(either_kind):
    app = App()
    same = app.task(name="same")(message)
    handle = chain(same.s(MESSAGE), same.s()).delay()
    either_kind.orbit.run_pending(app)

    assert handle.get(0) == MESSAGE


class Change(BaseModel):
    name: str | None = None
    email: str | None = None
    limit: int = 10
    labels: set[str] = set()
    _request_id: str = ""


def change(value: Change) -> Change:
    return value


def test_the_stored_form_is_the_same_in_every_process(either_kind):
    """The order of a set differs between processes, which would change a unique key or a resumed workflow's child."""
    result = either_kind.send(either_kind.define(change), Change(labels=set("hgfedcba")))
    either_kind.orbit.run_pending()

    assert either_kind.orbit.get_task(result.id).payload["args"] == [{"limit": 10, "labels": list("abcdefgh")}]


def test_an_omitted_field_differs_from_none_and_private_attributes_are_left_behind(either_kind):
    value = Change(email=None)
    value._request_id = "req-1"  # as API clients set it on their responses

    arrived = either_kind.value_of(either_kind.send(either_kind.define(change), value))

    assert arrived.model_fields_set & {"name", "email"} == {"email"}


class Risky(BaseModel):
    token: SecretStr | None = None
    note: str = Field("", exclude=True)
    anything: Any = None
    cents: int | None = None
    text: Text | None = None

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


class Bold(Text):
    weight: int


def risky(value: Risky): ...


@pytest.mark.parametrize(
    "fields",
    [{"token": "s3cret"}, {"note": "s3cret"}, {"anything": CALL.at}, {"cents": 1}, {"text": Bold(text="a", weight=1)}],
    ids=lambda fields: next(iter(fields)),
)
def test_a_field_that_would_change_is_refused_by_name(either_kind, fields):
    with pytest.raises((TypeError, InvalidRequest), match=rf"the field `Risky\.{next(iter(fields))}`") as caught:
        either_kind.send(either_kind.define(risky), Risky(**fields))

    assert "s3cret" not in str(caught.value)


def test_a_model_without_a_json_form_is_refused(either_kind):
    with pytest.raises((TypeError, InvalidRequest), match="Risky cannot be written as JSON"):
        either_kind.send(either_kind.define(risky), Risky(anything=object()))


def undeclared(value):
    return Text(text=value)


def test_a_model_needs_an_annotation(either_kind):
    defined = either_kind.define(undeclared)

    with pytest.raises((TypeError, InvalidRequest), match="`value: Text`"):
        either_kind.send(defined, Text(text="a"))
    assert "`-> Text`" in either_kind.error_of(either_kind.send(defined, "a")).message


def test_a_stored_argument_that_does_not_fit_names_the_field_but_not_the_value(either_kind):
    either_kind.define(change)
    payload = {"args": [{"limit": "s3cret"}], "kwargs": {}, "typed": [0]}
    accepted = either_kind.orbit.submit_task("k", SubmitTask("default", f"{__name__}.change", payload))
    either_kind.orbit.run_pending()

    error = either_kind.orbit.get_task(accepted.task_id).error
    assert (error.code, "limit" in error.message, "s3cret" in error.message) == ("INVALID_PAYLOAD", True, False)


def leak(value: Text):
    raise LookupError(f"{value.text} of {value!r}")


def test_the_fields_of_a_sensitive_model_are_masked(either_kind):
    result = either_kind.send(either_kind.define(sensitive=True)(leak), Text(text="s3cret"))

    assert "*** of Text(text='***')" in either_kind.error_of(result).message


def test_the_sdk_does_not_import_pydantic(tmp_path):
    program = """
import sys, uuid, orbit_sdk
def echo(key: uuid.UUID): ...
orbit_sdk.App().task(echo).request([uuid.uuid4()])
assert "pydantic" not in sys.modules
"""
    done = run_python("-c", program, env={**os.environ, "PYTHONPATH": str(SDK)}, cwd=tmp_path, timeout=60)

    assert done.returncode == 0, done.stderr
