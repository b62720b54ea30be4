"""`python -m billing.phases PHASE`: what the project does around an upgrade. The phases share `results.json`."""

import json
import sys
from datetime import date, timedelta

from bank.phases import SAVED, SECONDS, Effect, saved, unsent, wait_until  # This import sets Django up.
from celery import chord
from django.core.management import call_command

from billing import app, tasks
from billing.tasks import add

EFFECTS_BEFORE = ["chain 1", "chord 1", "finished", "reminder 0"]
STATES_BEFORE = {"finished": "SUCCESS", "retried": "RETRY", "chain": "PENDING", "chord": "PENDING"}
EFFECTS_AFTER = [
    *("chain 2", "chain 3", "chord 2", "chord body", "reminder 1", "queued", "large", "unsent", "new"),
    *("errback declined", "unique", "sync"),
]
LARGE = "x" * 300_000  # Such a message is stored only in the project's database.


def save(**results):
    SAVED.write_text(json.dumps(saved() | {name: result.id for name, result in results.items()}))


def held(*args, name):
    return add.s(*args, name=name).set(queue="held")


def archive(number):
    return tasks.archive.enqueue(tasks.Invoice(number, date(2026, 1, 1)), timedelta(days=30), _language="de")


def effects(database="default"):
    return sorted(Effect.objects.using(database).values_list("name", flat=True))


def states():
    return {name: app.AsyncResult(saved()[name]).state for name in STATES_BEFORE}


def migrate():
    for database in ("default", "archive"):
        call_command("migrate", database=database, run_syncdb=True)


def leave_tasks():
    """Runs with the release's `manage.py orbit`. The chain and the chord stop at their second task."""
    revoked = held(0, 0, name="revoked").delay()
    revoked.revoke()
    save(
        revoked=revoked,
        finished=add.delay(1, 1, name="finished"),
        queued=held(1, 2, name="queued").delay(),
        large=tasks.length.delay(LARGE),
        retried=tasks.remind.delay("original"),
        chain=(add.s(1, 2, name="chain 1") | held(10, name="chain 2") | add.s(100, name="chain 3")).delay(),
        chord=chord([add.s(1, 1, name="chord 1"), held(2, 2, name="chord 2")])(tasks.collect.s()),
        declined=tasks.decline.apply_async(link_error=tasks.report_failure.s()),
        unique=tasks.refresh.delay("unique"),
        joined=tasks.refresh.delay("unique"),
        queued_invoice=archive(1),
        sync=tasks.sync.enqueue("sync"),
    )
    # A task records its effect before it ends, so the effects alone would let the stop overtake it.
    wait_until(lambda: len(effects()) >= len(EFFECTS_BEFORE) and states() == STATES_BEFORE and unsent() == 0)


def leave_outbox_entries():
    """Runs after `manage.py orbit` has stopped."""
    save(unsent=add.delay(2, 3, name="unsent"), unsent_invoice=archive(2))
    assert states() == STATES_BEFORE, states()
    assert effects() == EFFECTS_BEFORE, effects()


def check_tasks():
    """Runs after the upgrade."""
    save(new=add.delay(3, 4, name="new"))
    ids = saved()
    expected = {"finished": 2, "queued": 3, "unsent": 5, "new": 7, "chain": 113, "chord": [2, 4], "large": len(LARGE)}
    expected |= {"retried": "changed", "unique": "unique", "joined": "unique"}
    values = {name: app.AsyncResult(ids[name]).get(timeout=SECONDS) for name in expected}
    assert values == expected, values
    for name, state in {"declined": "FAILURE", "revoked": "REVOKED"}.items():
        result = app.AsyncResult(ids[name])
        wait_until(result.ready)
        assert result.state == state, result.state
    for name in ("queued_invoice", "unsent_invoice"):
        assert tasks.archive.get_result(ids[name]).wait(timeout=SECONDS).return_value == date(2026, 1, 31)
    assert tasks.sync.get_result(ids["sync"]).wait(timeout=SECONDS).return_value == "sync"
    wait_until(lambda: "errback declined" in effects())
    assert effects() == sorted(EFFECTS_BEFORE + EFFECTS_AFTER), effects()
    assert effects("archive") == ["1 de", "2 de"], effects("archive")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
