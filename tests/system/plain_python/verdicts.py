"""Decides whether a workflow has had the effects of its function run once as plain Python, or stopped and said why.

Failures and changes of data are part of the world, so the plain run gets the last answer that the world gave to each
question. The workflow must have all its effects, in its order, and end as it does. It may have more only in these ways:

- A step that failed or was interrupted may have done anything that its function can do. Its work may be repeated, but
  not if the step must run once. Its calls may be repeated only if an argument varies or they handle an error.
- An error that ends the function runs its `except` and `finally` blocks. Their effects stand when the task is retried,
  and their calls may be made again for each such error. An error that the program has dealt with must stay.
- What was done for data that has changed since cannot be taken back, but it is never repeated.

However the workflow ends, each call that has returned must have its task. Nothing here may depend on how Orbit works.
"""

from collections import Counter
from math import inf
from typing import NamedTuple

from tests.system.plain_python.history import CALL, WORK
from tests.system.plain_python.plain import plain_runs
from tests.system.plain_python.scenarios import CRASH
from tests.system.plain_python.source import SHARED_LABEL

STOPS = ("STEP_CHANGED", "STEP_UNKNOWN", "UNKNOWN", "NOT_AWAITED", "WORKER_LOST")
# A later statement may undo these calls, by a cancel or an edit, so their effect is only due at the program's end.
UNDOABLE = ("reminder", "page")


class Finding(NamedTuple):
    rule: str
    expected: str
    actual: str


def finding_of(program, history):
    """Return how the history breaks the rule, or None."""
    verdict = _Verdict(program, history)
    if finding := verdict.dropped_call():
        return finding
    if history.ending.code in STOPS:
        return verdict.needless_stop() or verdict.repeat_before_stop()
    first_finding = None
    for run in plain_runs(program, history):
        finding = verdict.missing(run) or verdict.surplus(run) or verdict.other_ending(run) or verdict.disorder(run)
        if finding is None:
            return None
        first_finding = first_finding or finding
    return first_finding


def _listed(effects):
    return ", ".join(label + f" ({times} times)" * (times > 1) for label, times in effects.items()) or "no effects"


class _Verdict:
    def __init__(self, program, history):
        self._program = program
        self._history = history
        self._calls = [event for event in history.events if event.kind == CALL]

    def _finding(self, rule, expected):
        return Finding(rule, expected, f"{_listed(self._history.effects)}; {self._history.ending}")

    def _all_runs(self):
        return plain_runs(self._program, self._history, with_earlier_answers=True)

    def dropped_call(self):
        returned = _most_in_one_attempt(call for call in self._calls if call.has_returned)
        for label in returned - self._history.effects:
            if not label.startswith(UNDOABLE):
                return self._finding("dropped", f"{label} runs, because its call has returned")
        return None

    def needless_stop(self):
        history, features = self._history, self._program.features
        match history.ending.code:
            case "STEP_CHANGED":
                has_reason = history.has_changed_data
            case "NOT_AWAITED":
                has_reason = any(run.ungathered for run in plain_runs(self._program, history))
            case "WORKER_LOST":
                has_reason = CRASH in history.interruptions
            case _:
                # Python cancels a branch if another one fails.
                has_failure = any(True in answers for answers in history.failures.values())
                may_cancel = (has_failure or "failing child" in features) and features & {"gather", "TaskGroup"}
                has_reason = "once" in features and (CRASH in history.interruptions or may_cancel)
        return None if has_reason else self._finding("needless stop", "nothing gives the workflow a reason to stop")

    def repeat_before_stop(self):
        """The stop is an exception, which may run handlers that no plain run reaches. So only repeats are checked."""
        allowed = _most_in_one_attempt(self._calls) | Counter(set(self._history.effects))
        for run in self._all_runs():
            allowed |= run.effects(with_optional=True)
        return self._excess(allowed)

    def missing(self, run):
        required = run.effects(with_optional=False)
        if run.error is None:
            required.update(set(run.ungathered) - run.maybe_undescribed)
        for label in required - self._history.effects:
            return self._finding("missing", f"{_listed(required)}, but {label} is missing")
        return None

    def surplus(self, run):
        allowed = run.effects(with_optional=True)
        if self._history.effects <= allowed:
            return None
        of_unfinished_steps = {event.label for event in self._history.events if _is_of_unfinished_step(event)}
        for other in self._all_runs():
            effects = other.effects(with_optional=True)
            if other.has_survived_passing_error:
                effects = Counter({label: effects[label] for label in of_unfinished_steps})
            allowed |= effects
        return self._excess(allowed)

    def _excess(self, allowed):
        events = self._history.events
        repeats = Counter(event.label for event in events if allowed[event.label] and self._may_repeat(event))
        for label in self._history.effects - allowed - repeats:
            # Equal calls cannot be told apart, so those of different runs cannot be counted.
            if not (label.startswith(SHARED_LABEL) and self._history.has_changed_answers):
                rule = "repeated" if allowed[label] else "surplus"
                return self._finding(rule, f"{label} happens {allowed[label]} times")
        return None

    def _may_repeat(self, event):
        # With other arguments, and on a path that changed data has chosen, nothing shows that a call is the same one.
        return _may_be_repeated(event) or (event.varies and event.is_in_branch and self._history.has_changed_rows)

    def other_ending(self, run):
        ending = self._history.ending
        if run.error is None:
            return None if ending.state == "SUCCEEDED" else self._finding("other ending", "the workflow succeeds")
        name = type(run.error).__name__
        if ending.state == "FAILED" and ending.code.replace("_", "").lower() == name.lower():
            return None
        return self._finding("other ending", f"the workflow fails with {name}")

    def disorder(self, run):
        if self._history.has_changed_answers:  # Earlier attempts have then taken another path.
            return None
        # A call takes effect the first time that it returns. Work takes effect each time, and the last one counts.
        first, effective = {}, {}
        for time, event in enumerate(self._history.events):
            if event.kind != CALL or event.has_returned:
                first.setdefault(event.label, time)
                effective[event.label] = time if event.kind == WORK else first[event.label]
        counts = Counter(happening.label for happening in run.happenings)
        certain = [one for one in run.happenings if counts[one.label] == 1 and not one.is_optional]
        for later in certain:
            for earlier in certain:
                is_early = effective.get(later.label, inf) < first.get(earlier.label, inf)
                if later.is_effect and earlier in later.after and is_early:
                    return self._finding("out of order", f"{later.label} comes after {earlier.label}")
        return None


def _most_in_one_attempt(calls):
    most = Counter()
    for (_, label), times in Counter((call.run.attempt, call.label) for call in calls).items():
        most[label] = max(most[label], times)
    return most


def _is_of_unfinished_step(event):
    return event.run is not None and event.run.is_in_unfinished_step


def _may_be_repeated(event):
    if event.kind == WORK:
        return event.run.has_failed or (event.run.is_interrupted and not event.run.is_once)
    if event.kind != CALL:
        return False
    if event.run.is_in_unfinished_step:
        return event.varies or event.handles_error
    return event.handles_error and (event.run.attempt.has_failed or event.run.attempt.has_crashed)
