"""Proves that the auditor notices: plants bugs into a copy of the product and starts a fault run on it.

    python -m tests.system.faults.planted_bugs [--only EXPRESSION]

Each bug is a change of a line or two that somebody could make. A run on the copy must report it in the words expected
here; exits 1 for a bug that went unnoticed.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.support.server import ROOT

KEY_GATES = "tasks_app/domain/limits/key_gates.py"
SECONDS_MAX = 600
MINUTES, PATIENCE = "1", "20"
WORKERS, FREEZES, COMMITS = "^worker", "^worker frozen", "database (killed|frozen)|COMMIT"
OPERATIONS = "node killed|COMMIT.*(closed|reset)"
OUTCOMES = "^worker killed"
TORTURE = "tests.system.faults.torture", "--minutes", MINUTES, "--patience", PATIENCE, "--transfers", "0"
OTHER_RUNS = {  # by their faults
    OPERATIONS: ("tests.system.faults.operations", "--minutes", MINUTES, "--patience", PATIENCE),
    OUTCOMES: ("tests.system.faults.outcomes", "--transfers", "1000"),
}


class Bug:
    """An edit puts `new` in place of `old` in a file, and so do further ones; a broken promise then says `told`."""

    def __init__(self, name: str, told: str, file: str, old: str, new: str, *more: tuple[str, str, str]) -> None:
        self.name, self.told, self.edits = name, told, ((file, old, new), *more)


# The faults that bring them to light, and bugs whose reports cannot be taken for each other: these share a run.
RUNS: list[tuple[str, list[Bug]]] = [
    (
        WORKERS,
        [
            Bug(
                "fencing tokens do not rise",
                "tokens do not rise",
                "tasks_app/domain/core/claims/reservation.py",
                "task.fencing_token + 1",
                "1",
            ),
            Bug(
                "work that must not be repeated fails with its worker",
                "failed without anybody's decision",
                "tasks_app/contract/rulings.py",
                "return _end(TaskState.UNKNOWN, AttemptState.LOST, losses, error_code=cause)\n",
                "return _end(TaskState.FAILED, AttemptState.LOST, losses, error_code=WORKER_LOST)\n",
            ),
            Bug(
                "what has ended can be canceled",
                "a cancellation was answered with 500",
                "tasks_app/domain/cancels/cancellation.py",
                "CANCELABLE: Final = UNFINISHED",
                "CANCELABLE: Final = frozenset(TaskState)",
            ),
            Bug(
                "a delay is forgotten",
                "before its time",
                "tasks_app/domain/core/submission/admission.py",
                "state=TaskState.READY if available_at <= tx.now_us else TaskState.SCHEDULED",
                "state=TaskState.READY",
            ),
            Bug(
                "an acceptance is not audited",
                "audit entries of its acceptance",
                "tasks_app/domain/core/submission/inserts.py",
                'insert_statement("orbit_audit_entry", AUDIT_COLUMNS, [row.audit_entry for row in rows])',
                "",
            ),
            Bug(
                "a task is shown to every tenant",
                "another tenant's look",
                "tasks_app/domain/queries/reads.py",
                '"SELECT {_ALL_COLUMNS} FROM orbit_task t{_JOINS} WHERE t.task_id = %s AND t.namespace_id = %s"',
                '"SELECT {_ALL_COLUMNS} FROM orbit_task t{_JOINS} WHERE t.task_id = %s AND %s IS NOT NULL"',
            ),
            Bug(
                "the feed shows the newest event first",
                "too late",
                "tasks_app/domain/queries/event_feed.py",
                "    placed = in_order(_unnumbered(tx, namespace_id, NUMBERING_BATCH, since))\n",
                "    placed = in_order(_unnumbered(tx, namespace_id, NUMBERING_BATCH, since))[::-1]\n",
            ),
            Bug(
                "a reservation that comes back keeps its permit",
                "counters",
                "tasks_app/domain/core/ledger/transitions.py",
                "running = (to in LEASED) - (before in LEASED)\n        if unfinished",
                "running = (to in LEASED) - (before in LEASED and to is not TaskState.READY)\n        if unfinished",
            ),
        ],
    ),
    (
        FREEZES,
        [
            Bug(
                "anybody's report ends the running attempt",
                "running attempts",
                "tasks_app/domain/core/records/rows.py",
                "return self.attempt_id == ref.attempt_id and self.fencing_token == ref.fencing_token",
                "return True",
            ),
            Bug(
                "work begins after its deadline",
                "began after the deadline",
                "tasks_app/domain/core/claims/reservation.py",
                "if task.is_past_deadline(ledger.tx.now_us):",
                "if task.is_past_deadline(0):",
            ),
            Bug(
                "one more may hold a resource key",
                "resource key .* limit",
                "tasks_app/domain/limits/resource_keys.py",
                "return _KeyRow(int(held), int(limit))",
                "return _KeyRow(int(held), int(limit) + 1)",
            ),
            Bug(
                "an expired task stays in the count",
                "counters",
                "tasks_app/domain/core/ledger/transitions.py",
                "-1 if to in FINAL_STATES else 0",
                "-1 if to in FINAL_STATES and to != 'EXPIRED' else 0",
            ),
            Bug(
                "the feed is not asked whose events they are",
                "showed [1-9]",
                "tasks_app/domain/queries/event_feed.py",
                "filter(namespace_id=principal.namespace_id, position__gt=place.position)",
                "filter(position__gt=place.position)",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a lease is shorter than was promised",
                "lost its lease after",
                "tasks_app/domain/core/attempts/renewing.py",
                "end = now_us + settings.ORBIT.lease_ms * US_PER_MS",
                "end = now_us + settings.ORBIT.lease_ms * US_PER_MS // 3",
            ),
            Bug(
                "a task is repeated although a step is open",
                "its work was done 2 times|failed with (?!REPORT)",
                "tasks_app/contract/rulings.py",
                "    if running.has_open_step:\n        return _with_open_step(running, report, reason)\n",
                "",
            ),
            Bug(
                "who asked to cancel is forgotten when the worker is lost",
                "although it was to be canceled|failed with REPORT_REFUSED",
                "tasks_app/contract/rulings.py",
                "    if running.cancel_requested:\n        return StopReason.CANCEL\n",
                "",
            ),
            Bug(
                "one more may run than the limit says",
                "running, limit|ran at once",
                "tasks_app/domain/limits/quotas.py",
                "{column} + %s <= max_{column})",
                "{column} + %s <= max_{column} + 1)",
                (
                    "tasks_app/domain/core/claims/capacity.py",
                    "queue.after(ledger.counters.running_change(limits.queue_id))",
                    "queue.after(ledger.counters.running_change(limits.queue_id) - 1)",
                ),
            ),
            Bug(
                "a retry leaves no event",
                "has events of revisions",
                "tasks_app/domain/core/ledger/transitions.py",
                "        self._events.append(row)",
                "        (self._events if event is not EventType.RETRY_SCHEDULED else []).append(row)",
            ),
            Bug(
                "the feed keeps the newest event back",
                "kept back [1-9]",
                "tasks_app/domain/queries/event_feed.py",
                "    placed = in_order(_unnumbered(tx, namespace_id, NUMBERING_BATCH, since))\n",
                "    placed = in_order(_unnumbered(tx, namespace_id, NUMBERING_BATCH, since))[:-1]\n",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a reservation that ran out is left to its worker",
                "are still RESERVED",
                "tasks_app/domain/core/sweeps/sweeps.py",
                'LEASE_LOST")\n        ledger.move(row, TaskState.READY)\n',
                'LEASE_LOST")\n        return False\n',
            ),
            Bug(
                "a task that was tried before never comes due",
                "are still SCHEDULED",
                "tasks_app/domain/core/sweeps/sweeps.py",
                "if row.state is TaskState.SCHEDULED and row.available_at <= now:",
                "if row.state is TaskState.SCHEDULED and row.available_at <= now and not row.attempts:",
            ),
            Bug(
                "a resource key is free while nobody knows what became of its task",
                "resource key .* (held|at once)",
                "tasks_app/states.py",
                "HOLDS_RESOURCE_KEY = frozenset({S.RESERVED, S.RUNNING, S.UNKNOWN})",
                "HOLDS_RESOURCE_KEY = frozenset({S.RESERVED, S.RUNNING})",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a claim changes rows by their ids alone",
                "running attempts|attempts counted|without a committed start|fault of its own",
                "tasks_app/domain/core/claims/reservation.py",
                "for line, count in wanted]\n",
                "for line, count in wanted]\n"
                '    locks = [(sql.replace(" FOR UPDATE SKIP LOCKED", ""), params) for sql, params in locks]\n',
                (
                    "tasks_app/domain/core/ledger/statements.py",
                    " AND state = {state} AND fencing_token = {token}",
                    " AND {state} IS NOT NULL AND {token} IS NOT NULL",
                ),
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a task that must not be repeated starts before its slot is free",
                "running that are not safe to repeat",
                "tasks_app/domain/core/claims/reservation.py",
                "if may_start and task.retry_mode == RetryMode.SAFE:",
                "if may_start:",
                ("tasks_app/domain/core/claims/reservation.py", "return can_survive_loss(task) and ", "return "),
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "one attempt more than allowed",
                "are still READY|attempts of",
                "tasks_app/contract/rulings.py",
                "running.attempts >= running.max_attempts",
                "running.attempts > running.max_attempts",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "the next attempt is not told what was done",
                "its work was done [2-9]+ times|failed with",
                "tasks_app/domain/workflows/step_reads.py",
                "        started = {\n",
                "        return results\n        started = {\n",
            ),
        ],
    ),
    (
        COMMITS,
        [
            Bug(
                "an unknown COMMIT is told as done",
                "does not exist|recorded None",
                "tasks_app/databases/transactions.py",
                "return _resolve(on_unknown, error, end_sql)",
                "return result",
            ),
        ],
    ),
    (
        "COMMIT lost before",
        [
            Bug(
                "a claim whose COMMIT was lost is taken for a claim",
                "without a committed start",
                "tasks_app/domain/core/claims/claims.py",
                " if offer.task.attempt_id in present)",
                ")",
            ),
        ],
    ),
    (
        COMMITS,
        [
            Bug(
                "a submit of unknown outcome is told as refused",
                "told REJECTED, but a task exists",
                "tasks_app/domain/core/submission/submission.py",
                "Verdict.UNKNOWN if isinstance(outcome, Unavailable) else Verdict.REJECTED",
                "Verdict.REJECTED",
                (
                    "tasks_app/domain/core/submission/submission.py",
                    "= _resolve_unknown_commit(principal, candidates, hooks)",
                    "= [Unavailable()]",
                ),
            ),
        ],
    ),
    (
        COMMITS,
        [
            Bug(
                "a known key is a conflict",
                "told REJECTED, but a task exists|other content was answered with",
                "tasks_app/domain/core/submission/duplicates.py",
                "if bytes(record.digest) != digest:",
                "if bytes(record.digest) == digest:",
            ),
        ],
    ),
    (
        "COMMIT lost before.*(closed|reset)",  # This bug needs a firing and its repetition to be lost.
        [
            Bug(
                "a plan forgets what came due while the database was away",
                "instants have None",
                "tasks_app/domain/plans/firing.py",
                "        raise  # Nothing is recorded, so the next pass tries again with the same idempotency key.\n",
                "        return None\n",
            ),
        ],
    ),
    (
        OPERATIONS,
        [
            Bug(
                "what was not answered in time is submitted again",
                "was submitted 2 times",
                "lifecycle_app/upstream.py",
                "        return SubmitOutcome(classify_submit(answer)",
                '        if answer.fault == "TIMED_OUT":\n'
                "            answer = self._call(request, content)\n"
                "        return SubmitOutcome(classify_submit(answer)",
            ),
            Bug(
                "a report is acknowledged before its commit",
                "acknowledged before its commit",
                "lifecycle_app/domain/reporting.py",
                "on_unknown=lambda: run_transaction(run)",
                "on_unknown=lambda: AckResult.APPLIED",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a key's pause is ignored",
                "started while its key was paused",
                KEY_GATES,
                "bool(row.paused)",
                "False",
            ),
            Bug(
                "a key's limit is one too high",
                "key limit|slots held",
                KEY_GATES,
                "if row.max_running is None else row.max_running",
                "if row.max_running is None else row.max_running + 1",
            ),
            Bug(
                "a key's start rate is never used up",
                "key rate",
                KEY_GATES,
                "if row.tokens is None else row.tokens * per_us // TOKENS_PER_START",
                "",
            ),
            Bug(
                "a burst ends when its task is due",
                "did not replace",
                "tasks_app/domain/merging/debounce_groups.py",
                "task.state in NOT_STARTED and",
                "task.state is TaskState.SCHEDULED and",
            ),
        ],
    ),
    (
        OPERATIONS,
        [
            Bug(
                "what a killed node was submitting is forgotten",
                "had its effect and was forgotten",
                "lifecycle_app/domain/recovery.py",
                "        if intent.state == IntentState.RESERVED:\n",
                "        if intent.state in _OPEN:\n",
            ),
        ],
    ),
    (
        WORKERS,
        [
            Bug(
                "a unique key is free while its task runs",
                "both unfinished with one unique key",
                "tasks_app/domain/merging/unique_keys.py",
                "holds_key=state in UNFINISHED",
                'holds_key=state in UNFINISHED and state != "RUNNING"',
            ),
            Bug(
                "a failed task keeps its unique key",
                "had ended before the call",
                "tasks_app/domain/merging/unique_keys.py",
                "holds_key=state in",
                'holds_key=state == "FAILED" or state in',
            ),
        ],
    ),
    (
        OUTCOMES,
        [
            Bug(
                "an atomic task ignores its completion record",
                r"transfer\S+ happened [2-9] times",
                "sdk/orbit_sdk/contrib/django/worker/atomic/records.py",
                "json.dumps([digest, work.step])",
                "json.dumps([work.ctx.attempt_id])",
            ),
            Bug(
                "NotDone counts without the waiting time",
                r"charge\S+ happened [2-9] times",
                "tasks_app/domain/inquiries/answering.py",
                "if began_at < inquiry.conclusive_at:",
                "if False:",
            ),
        ],
    ),
    (
        "^Celery child process killed",
        [
            Bug(
                "every Celery task is repeated after a crash",
                "started again .* without an operator's decision",
                "sdk/orbit_sdk/contrib/celery/options.py",
                "bool(task.acks_late or",
                "bool(task.acks_late is not None or",
            ),
            Bug(
                "a Celery chain's next task is never written",
                r"Celery task chain\S+ was lost",
                "sdk/orbit_sdk/contrib/celery/worker/tracing.py",
                "deferred = self._successors",
                "deferred = list(self._successors)",
            ),
        ],
    ),
    (
        "^sequences' relay",
        [
            Bug(
                "the relay ignores sequences",
                "ran before the earlier",
                "sdk/orbit_sdk/contract/outbox/sequences.py",
                "if not self._digests:",
                "if True:",
            ),
            Bug(
                "a failure does not halt its sequence",
                r"scan \S+ overlapped",
                "tasks_app/domain/sequences/sequences.py",
                "leaves=not halts_sequence",
                "leaves=True",
            ),
        ],
    ),
]
BUGS = [bug for _, bugs in RUNS for bug in bugs]


def misplaced() -> list[str]:
    """Bugs whose place in the code has changed."""
    return [
        f"{bug.name}: {file}" for bug in BUGS for file, old, _ in bug.edits if (ROOT / file).read_text().count(old) != 1
    ]


def run(faults: str, bugs: Sequence[Bug], copy: Path) -> dict[str, str]:
    """Bug -> what a run on a copy with all of them said of it; empty if nothing."""
    sound = {file: (copy / file).read_text() for bug in bugs for file, _, _ in bug.edits}
    for file, old, new in (edit for bug in bugs for edit in bug.edits):
        (copy / file).write_text((copy / file).read_text().replace(old, new))
    kept = {name: text for name, text in os.environ.items() if not name.startswith("ORBIT_TEST_")}
    kept["PYTHONPATH"] = str(copy / "sdk")  # The installed SDK has no bugs planted.
    try:
        done = subprocess.run(
            [sys.executable, "-m", *OTHER_RUNS.get(faults, TORTURE), "--only", faults],
            cwd=copy, env=kept, capture_output=True, text=True, timeout=SECONDS_MAX, check=False,
        )  # fmt: skip
    finally:
        for file, text in sound.items():
            (copy / file).write_text(text)
    said = done.stdout.partition(" broken promises")[2].splitlines()
    found = {bug.name: next((line.strip() for line in said if re.search(bug.told, line)), "") for bug in bugs}
    if not all(found.values()):
        print(done.stdout[-6000:], done.stderr[-3000:], sep="\n")
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="of the bugs, those whose names match")
    options = parser.parse_args()
    noticed = count = 0
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / "orbit"
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "var", "__pycache__", "node_modules"))
        for faults, bugs in RUNS:
            if chosen := [bug for bug in bugs if re.search(options.only, bug.name)]:
                for name, found in run(faults, chosen, copy).items():
                    print(f"| {name} | {found or 'NOT NOTICED'} |", flush=True)
                    noticed += bool(found)
                    count += 1
    print(f"{noticed} of {count} planted bugs were noticed")
    return 0 if noticed == count else 1


if __name__ == "__main__":
    sys.exit(main())
