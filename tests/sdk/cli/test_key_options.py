"""The options for fairness keys, limits and debounce: what they send, and which values are usage errors."""

import pytest

from tests.sdk.cli.conftest import Orbit, write
from tests.sdk.fake_api import FakeApi, accepted_object, queue_object
from tests.support.programs import program_source

PROGRAM = program_source(__file__, "key_options_program")


@pytest.mark.parametrize(
    ("options", "fairness_key", "debounce"),
    [
        ("", "owner-7", {"key": "7", "wait_ms": 5000}),
        (
            "--fairness-key vip --debounce-key k --debounce-wait-ms 1001 --debounce-max-wait-ms 1001",
            "vip",
            {"key": "k", "wait_ms": 1001, "max_wait_ms": 1001},
        ),
    ],
)
def test_the_options_of_call_replace_those_of_the_task(
    orbit: Orbit, api: FakeApi, options: str, fairness_key: str, debounce: object
) -> None:
    write("keyed_program.py", PROGRAM)
    api.success(accepted_object(), 201)

    assert orbit(f"call keyed_program.index --args [7] --key k {options}").code == 0
    assert (api.seen[0].json["fairness_key"], api.seen[0].json["debounce"]) == (fairness_key, debounce)


@pytest.mark.parametrize("command", ["call keyed_program.sync", "submit -f task.json"])
def test_the_unique_key_replaces_that_of_the_task(orbit: Orbit, api: FakeApi, command: str) -> None:
    write("keyed_program.py", PROGRAM)
    write("task.json", {"queue": "reports", "handler": "h", "payload": None, "unique_key": "own"})
    api.success(accepted_object(), 201)

    assert orbit(f"{command} --key k --unique-key given").code == 0
    assert api.seen[0].json["unique_key"] == "given"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("submit -f task.json --key k --fairness-key ''", "--fairness-key must be"),
        ("submit -f task.json --key k --unique-key ''", "--unique-key must be"),
        ("submit -f task.json --key k --debounce-key k", "pass both"),
        ("submit -f task.json --key k --debounce-max-wait-ms 5", "pass both"),
        ("submit -f task.json --key k --debounce-key k --debounce-wait-ms 5 --debounce-max-wait-ms 4", "at least"),
        ("submit -f task.json --key k --debounce-key k --debounce-wait-ms 5", "cannot be combined"),
        ("queue create q --key-max-running -1", "--key-max-running"),
        ("queue limits reports --key-start-rate 100", "--key-start-rate"),
        ("queue limits reports --start-rate 1/5M", "--start-rate"),
        ("queue set-key reports a", "pass --weight"),
        ("queue set-key reports a --weight 101", "--weight"),
        ("queue set-key reports a --max-running 1.5", "--max-running"),
        ("queue pause-key reports ''", "KEY must be"),
    ],
)
def test_a_wrong_option_sends_nothing(orbit: Orbit, api: FakeApi, line: str, message: str) -> None:
    write("task.json", {"queue": "reports", "handler": "h", "payload": None, "delay_ms": 5})

    done = orbit(line)

    assert (done.code, api.seen) == (2, [])
    assert message in done.err


def test_the_queue_list_shows_the_start_rate(orbit: Orbit, api: FakeApi) -> None:
    api.page(queue_object(start_rate={"starts": 100, "per_ms": 60_000}))

    header, row = orbit("queue list").out.splitlines()

    assert header.endswith("start rate")
    assert row.endswith("100/1m")
