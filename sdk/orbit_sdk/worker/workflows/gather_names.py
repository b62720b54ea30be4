"""Chooses the name under which an unnamed `ctx.gather` is recorded, so that it means the same in every attempt."""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

from orbit_sdk.contract.gathers import part_name
from orbit_sdk.models.tasks import SubmitTask
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.fingerprints import Fingerprint
from orbit_sdk.worker.workflows.gather_parts import GatherParts
from orbit_sdk.worker.workflows.step_codec import GatherRecord


class GatherNames:
    def __init__(self, done: Mapping[str, Any]) -> None:
        self._done = done
        self._taken: set[str] = set()
        self._recorded = [name for name, value in done.items() if step_codec.is_gather(value)]  # by earlier attempts
        self._numbers: Counter[str | None] = Counter()  # by scope, that of the handler's latest call
        self._branch_calls: Counter[str | None] = Counter()  # by scope
        self._lock = threading.Lock()

    def choose(self, given: str | None, children: Sequence[SubmitTask], scope: str | None, *, in_branch: bool) -> str:
        with self._lock:
            # Release 1.0.0 numbered all of a task's gathers in one series, and recorded no fingerprints.
            name_outside_step = step_codec.gather_name(self._numbers[None] + 1)
            if step_codec.is_gather_without_fingerprint(self._done.get(name_outside_step)):
                scope = None
            counter = self._branch_calls if in_branch else self._numbers
            counter[scope] += 1
            if given is not None:
                name = given
            elif in_branch:
                name = self._name_in_branch(Fingerprint.of(children), scope)
            else:
                name = self._numbered_name(children, scope)
            if children:
                self._taken.add(name)
            return name

    def has_unreached(self, scope: str | None) -> bool:
        with self._lock:
            unreached = (name for name in self._recorded if name not in self._taken)
            return any(step_codec.is_default_gather_name(name, scope) for name in unreached)

    def _numbered_name(self, children: Sequence[SubmitTask], scope: str | None) -> str:
        own_number = self._numbers[scope]
        if not children:
            return step_codec.gather_name(own_number, scope)
        begun = self._begun(scope)
        # Named gathers use up numbers too, so a deploy that adds or removes one shifts those of the others.
        if begun and self._has_children(begun[min(begun)], Fingerprint.of(children)):
            return begun[min(begun)]
        # In the records of releases before 2.0.0, the calls in branches have used up numbers as well.
        for number in (own_number, own_number + self._branch_calls[scope]):
            if number in begun:
                return begun[number]
        names = (step_codec.gather_name(number, scope) for number in count(own_number))
        return next(name for name in names if name not in self._taken)

    def _name_in_branch(self, fingerprint: Fingerprint, scope: str | None) -> str:
        # Gathers with equal children are interchangeable, so it does not matter which branch gets which number.
        names = (step_codec.branch_gather_name(number, fingerprint.unordered, scope) for number in count(1))
        name = next(name for name in names if name not in self._taken)
        if name in self._done:
            return name
        # Releases before 2.0.0 numbered the gathers of branches too.
        numbered = (earlier for earlier in self._begun(scope).values() if self._has_children(earlier, fingerprint))
        return next(numbered, name)

    def _begun(self, scope: str | None) -> dict[int, str]:
        """Return the numbered gathers that an earlier attempt has begun and this one has not reached."""
        begun = {}
        for name in self._recorded:
            if name not in self._taken and (number := step_codec.number_of_gather(name, scope)):
                begun[number] = name
        # A gather that waits for room in a queue has only parts, whose names do not show its number.
        own_number = self._numbers[scope]
        for number in (own_number, own_number + self._branch_calls[scope]):
            name = step_codec.gather_name(number, scope)
            if name not in self._taken and part_name(name, 1) in self._done:
                begun[number] = name
        return begun

    def _has_children(self, name: str, fingerprint: Fingerprint) -> bool:
        if name not in self._done:
            return GatherParts(name, self._done).have_order(fingerprint.ordered)
        recorded = GatherRecord.decode(self._done[name]).fingerprint
        return not recorded or Fingerprint.parse(recorded).unordered == fingerprint.unordered
