"""The short form of `embedded_servers.py`, and that its auditor notices each broken promise."""

import pytest

from tests.support import engine
from tests.system.faults.audit_kiosk import Evidence, audit_kiosk
from tests.system.faults.database_servers import mariadb_server
from tests.system.faults.embedded_servers import CALM_SECONDS, EmbeddedServers
from tests.system.faults.postgres_servers import PostgresServer
from tests.system.faults.restarted.journal import Entry, Work


@pytest.mark.slow
@pytest.mark.serial
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.server_only("on SQLite, the project sends its outbox")
def test_each_order_has_one_task_whatever_is_killed_frozen_or_cut():
    with PostgresServer.running() if engine.chosen_engine() == engine.POSTGRESQL else mariadb_server("256M") as server:
        result = EmbeddedServers(server, seed=1, patience=180, rate=20).run(seconds=120, pause=CALM_SECONDS)
    assert result.has_passed, result.summary()


def journal(*lines):
    return [Entry(event, "instance", Work("", int(number))) for event, number in map(str.split, lines)]


RUNS = ("began 0", "ended 0", "began 5", "ended 5", "began 1", "ended 1")
ENTRIES = [(0, "SENT", "a"), (5, "SENT", "b"), (1, "SENT", "c"), (2, "SENT", "d")]
STATES = {"a": "SUCCEEDED", "b": "SUCCEEDED", "c": "SUCCEEDED", "d": "CANCELED"}
CLEAN = Evidence({0: "ordered", 5: "ordered", 1: "plain", 2: "recalled"}, ENTRIES, STATES, journal(*RUNS))


@pytest.mark.parametrize(
    ("changes", "finding"),
    [
        ({}, None),
        ({"states": STATES | {"c": "UNKNOWN"}}, None),
        ({"journal": journal(*RUNS, "began 0", "ended 0")}, None),
        ({"kinds": CLEAN.kinds | {3: "plain"}}, "order 3 has 0 entries"),
        ({"states": STATES | {"e": "SUCCEEDED"}}, "task e has 0 entries"),
        ({"entries": [*ENTRIES[:3], (2, "PENDING", "d")]}, "the entry of order 2 is PENDING"),
        ({"journal": journal(*RUNS, "began 9")}, "order 9 was rolled back"),
        ({"journal": journal(*RUNS, "began 1")}, "plain order 1 is SUCCEEDED, began 2 times"),
        ({"journal": journal(*RUNS[:-1])}, "plain order 1 is SUCCEEDED, began 1 times and ended 0 times"),
        ({"journal": journal(*RUNS, "began 2")}, "recalled order 2 is CANCELED, began 1 times"),
        ({"states": STATES | {"b": "UNKNOWN"}}, "ordered order 5 is UNKNOWN"),
        ({"journal": journal("began 5", *RUNS)}, "order 5 began before order 0 had ended"),
    ],
)
def test_the_auditor_finds_exactly_what_is_wrong(changes, finding):
    findings = audit_kiosk(CLEAN._replace(**changes))
    assert [one[: len(finding or "")] for one in findings] == ([finding] if finding else [])
