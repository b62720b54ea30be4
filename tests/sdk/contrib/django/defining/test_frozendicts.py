"""A frozendict is stored as a JSON object, and comes back where an annotation names it."""

from dataclasses import dataclass
from decimal import Decimal
from types import SimpleNamespace
from typing import TypedDict
from uuid import UUID

import pytest

from orbit_sdk import Done, Unknown
from orbit_sdk.contract.celery_calls import has_hiding_signature
from orbit_sdk.models import workflow_calls
from orbit_sdk.testing import run_handler
from orbit_sdk.worker.reporting.masking.values import Mask, mask_for

type Tree = frozendict[str, int | Tree]

ID = UUID(int=7)
SIZES = frozendict(b=(1, 2), a=())
SEEN = []


class Settings(TypedDict):
    tree: Tree


@dataclass(frozen=True)
class Order:
    prices: frozendict[UUID, Decimal]


@pytest.fixture(autouse=True)
def nothing_seen():
    SEEN.clear()


def sizes(value: frozendict[str, tuple[int, ...]]) -> frozendict[str, tuple[int, ...]]:
    SEEN.append(value)
    return value


def bare(value: list[frozendict] | None) -> list[frozendict] | None:
    SEEN.append(value)
    return value


def settings_in(value: Settings) -> Settings:
    SEEN.append(value)
    return value


def order(value: Order) -> Order:
    SEEN.append(value)
    return value


def ids(value: frozendict[str, UUID]) -> frozendict[str, UUID]:
    SEEN.append(value)
    return value


def unannotated(value):
    SEEN.append(value)
    return frozendict(value)


# A function, what it is given, and what comes back.
CASES = [
    (sizes, SIZES, SIZES),
    (bare, [frozendict(a=1)], [frozendict(a=1)]),
    (settings_in, {"tree": frozendict(a=frozendict(b=1))}, {"tree": frozendict(a=frozendict(b=1))}),
    (order, Order(frozendict({ID: Decimal("1.10")})), Order(frozendict({ID: Decimal("1.10")}))),
    (ids, frozendict(a=ID), frozendict(a=ID)),
    (unannotated, frozendict(a=frozendict(b=1)), {"a": {"b": 1}}),
]


@pytest.mark.parametrize("options", [{}, {"atomic": True}, {"unique": True}], ids=str)
@pytest.mark.parametrize(("function", "sent", "expected"), CASES)
def test_arguments_and_results(either_kind, options, function, sent, expected):
    result = either_kind.send(either_kind.define(**options)(function), sent)

    assert repr([either_kind.value_of(result)]) == repr(SEEN) == repr([expected])


def workflow(context, number):
    function, sent, _ = CASES[number]
    VALUES.append(context.step("step", function, sent))
    VALUES.append(context.using(atomic=True).step("atomic", function, sent))
    VALUES.extend(context.gather([context.child(CHILDREN[0], [sent])]))


VALUES, CHILDREN = [], []


@pytest.mark.parametrize("number", range(len(CASES)))
def test_steps_and_children_give_the_same_value_in_every_attempt(either_kind, number):
    function, _, expected = CASES[number]
    VALUES.clear()
    CHILDREN[:] = [either_kind.define(function)]

    either_kind.value_of(either_kind.send(either_kind.define(steps=True, takes_context=True)(workflow), number))

    assert repr(VALUES) == repr([expected] * 5)


def lose_step() -> frozendict[str, int]:
    raise Unknown


def find_step():
    return Done(frozendict(a=1))


def wait(context):
    found = context.using(once=True, reconcile=find_step).step("lose", lose_step)
    return repr([found, context.wait_for("go")])


def test_a_reconciled_step_and_a_signal(either_kind):
    result = either_kind.send(either_kind.define(steps=True, takes_context=True)(wait))
    result.signal("go", frozendict(by=frozendict(name="ada")))

    assert either_kind.value_of(result) == repr([frozendict(a=1), {"by": {"name": "ada"}}])


def test_the_payload_is_that_of_a_dict(either_kind):
    """Release 2.0.0 stored a Django task's frozendict like this, and a repeat must have the same content."""
    defined = either_kind.define(key="same")(sizes)
    first, repeat = either_kind.send(defined, dict(SIZES)), either_kind.send(defined, SIZES)
    either_kind.orbit.run_pending()

    assert first.id == repeat.id
    assert "typed" not in either_kind.orbit.get_task(first.id).payload


def search(text, filters=frozendict()): ...


@dataclass(frozen=True)
class Parcel:
    sizes: frozendict[str, tuple[float, ...]]


def ship(parcel: Parcel): ...


def test_unique_keys_are_those_of_release_2(either_kind):
    defined = {function: either_kind.define(unique=True)(function) for function in (search, ship)}

    def key(function, *args):
        result = either_kind.send(defined[function], *args)
        either_kind.orbit.run_pending()
        return either_kind.orbit.get_task(result.id).unique_key

    assert key(search, "a", frozendict(y=1, x=2)) == "args:6a29e5183263a629de00bb172d4d57a4"
    assert key(search, "a", {}) == key(search, "a", frozendict()) == "args:fed812f8a92f434acc0c8d794c61a639"
    assert key(ship, Parcel(frozendict(a=(1, 2.5)))) == "args:fe83963efd530f820ca8121e184659f7"


def test_a_workflow_compares_its_calls_as_release_2_did(either_kind, monkeypatch):
    """The text is part of the key of a call in a step or a branch. With another, a resumed workflow would repeat it."""
    workflow = SimpleNamespace(key_for=lambda call: SEEN.append(ascii(call.key_content)))
    monkeypatch.setattr(workflow_calls, "current", lambda: workflow)

    either_kind.send(either_kind.define(ship), Parcel(frozendict(a=(1, 2.5))))

    assert "sizes" in SEEN[0] and "{'a': [1, 2.5]}" in SEEN[0] and "frozendict" not in SEEN[0]


def refuse(account): ...


def key_with_error(account):
    raise LookupError(f"no account {account['token']}")


def test_a_sensitive_value_in_a_frozendict_is_masked(either_kind):
    defined = either_kind.define(sensitive=True, key=key_with_error)(refuse)

    with pytest.raises(LookupError) as caught:
        either_kind.send(defined, frozendict(token="tok-123"))

    assert mask_for(caught.value)(str(caught.value)) == "no account ***"


def test_masked_data_keeps_its_shape():
    masked = Mask(["tok-123"]).in_data({"account": frozendict(token="tok-123", tries=1)})

    assert repr(masked) == repr({"account": frozendict(token="***", tries=1)})


def test_a_celery_signature_in_a_frozendict_is_found():
    signature = {"task": "charge", "args": ["tok-123"], "options": {"argsrepr": "hidden"}}

    assert has_hiding_signature([frozendict(then=signature)])
    assert has_hiding_signature([frozendict(signature, options=frozendict(argsrepr="hidden"))])


def test_a_handler_takes_and_returns_a_frozendict():
    def handler(ctx, payload: frozendict[str, int]):
        return frozendict(received=repr(payload), price=Decimal("1.10"))

    run = run_handler(handler, frozendict(a=1))

    assert run.result["received"] == repr(frozendict(a=1))
