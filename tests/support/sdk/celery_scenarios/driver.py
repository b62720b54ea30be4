"""Runs scenarios, and reports their values with the hooks and signals of their tasks."""

import os
import threading
import traceback
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from celery import current_app
from celery.result import AsyncResult
from django.db import connections

from tests.support.waiting import eventually

from . import journal

ON_ORBIT = os.environ.get("WORKER") == "orbit"
SECONDS = 200.0
_scenarios = {}
_values = {}


def expect(value):
    """Declare a scenario. Each AsyncResult that it returns is read after the worker has stopped."""

    def declare(function):
        _scenarios[function.__name__] = (function, value)
        return function

    return declare


def differ(*, celery, orbit):
    return expect(orbit if ON_ORBIT else celery)


def until(condition):
    return eventually(condition, SECONDS)


def done(result):
    until(result.ready)
    return result


def after(event, result):
    until(lambda: event in journal.events_of(result))
    return result


def started(result):
    until((journal.FOLDER / f"{result.id}.started").exists)
    return result


def release(result):
    (journal.FOLDER / result.id).touch()
    return done(result)


def outcome(value):
    """Replace each AsyncResult with its value, or else with its state and the class of its exception."""
    if isinstance(value, list):
        return [outcome(one) for one in value]
    if not isinstance(value, AsyncResult):
        return value
    stored = AsyncResult(value.id)
    if stored.failed():
        return f"FAILURE {type(stored.result).__name__}"
    return stored.result if stored.successful() else stored.state


def run(names):
    current_app.finalize()
    with ThreadPoolExecutor(8) as pool:
        _values.update(zip(names, pool.map(_run_one, names), strict=True))


def _run_one(name):
    threading.current_thread().name = name
    try:
        return _scenarios[name][0]()
    except Exception:
        return traceback.format_exc()
    finally:
        connections.close_all()


def report():
    """The events are sorted, because those of a quick retry can overtake those of its first run in Celery."""
    owners, events = {}, defaultdict(list)
    for entry in journal.read():
        if "sent" in entry:
            owners.setdefault(entry["sent"], owners.get(entry["parent"], entry["thread"]))
        elif "event" in entry:
            events[owners.get(entry["id"])].append(" ".join([entry["event"], *entry["details"]]))
    return {
        name: {"value": outcome(value), "expected": _scenarios[name][1], "events": sorted(events[name])}
        for name, value in _values.items()
    }
