"""Records the hooks and signals of every process in one file."""

import json
import os
import re
import threading
from functools import partial
from pathlib import Path

from celery import Task, signals

FOLDER = Path(os.environ.get("JOURNAL", "."))
WORKER_SIGNALS = (
    *("celeryd_init", "worker_init", "after_setup_logger", "after_setup_task_logger", "celeryd_after_setup"),
    *("worker_ready", "worker_shutting_down", "worker_shutdown", "worker_process_init", "worker_process_shutdown"),
)
_VARYING = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|0x[0-9a-f]+|\d{10}\.\d+")  # IDs, addresses and times


def write(**entry):
    with (FOLDER / "journal").open("ab", buffering=0) as file:
        file.write(json.dumps(entry).encode() + b"\n")


def read(containing=""):
    *whole_lines, _ = (FOLDER / "journal").read_text().split("\n")
    return [json.loads(line) for line in whole_lines if containing in line]


def note(task_id, event, *details):
    write(id=task_id, event=event, details=[_VARYING.sub("*", repr(one))[:300] for one in details])


def events_of(result):
    return [one["event"] for one in read(result.id) if one.get("id") == result.id]


class Hooked(Task):
    def before_start(self, task_id, args, kwargs):
        note(task_id, "before_start", args, kwargs)

    def on_success(self, retval, task_id, args, kwargs):
        note(task_id, "on_success", retval, args, kwargs, self.AsyncResult(task_id).state)

    def on_retry(self, exc, task_id, args, kwargs, einfo):
        note(task_id, "on_retry", exc, args, kwargs, einfo.type)

    def on_failure(self, exc, task_id, args, kwargs, einfo):
        note(task_id, "on_failure", exc, args, kwargs, einfo.type, self.AsyncResult(task_id).state)

    def after_return(self, status, retval, task_id, args, kwargs, einfo):
        note(task_id, "after_return", status, retval, args, kwargs, einfo)


@signals.before_task_publish.connect
def note_origin(headers, **_):
    write(sent=headers["id"], parent=headers["parent_id"], thread=threading.current_thread().name)


def note_task_signal(signal, sender, **given):
    if signal is signals.task_postrun and given["state"] is None:  # This races with the kill of the process.
        return
    task_id = given.get("task_id") or (given.get("request") or sender.request).id
    values = [
        given[name] for name in ("args", "state", "result", "exception", "terminated", "expired") if name in given
    ]
    note(task_id, signal.name, getattr(sender, "name", None), sorted(given), int(given.get("signum") or 0), *values)


def note_worker_signal(name, **given):
    write(pid=os.getpid(), signal=name, arguments=sorted(given))


for name in ("received", "prerun", "postrun", "success", "retry", "failure", "revoked", "internal_error"):
    getattr(signals, f"task_{name}").connect(note_task_signal)
for name in WORKER_SIGNALS:
    getattr(signals, name).connect(partial(note_worker_signal, name), weak=False)
