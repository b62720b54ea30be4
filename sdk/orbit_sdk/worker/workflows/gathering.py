"""Names a `ctx.gather`, submits its children, and collects their outcomes in a later attempt.

The children that a part lists are not submitted again, even by a replay, which inherits its original's records. The
server writes parts too, when it creates a replay. They list children that the original submitted but did not record,
or that the replay reuses.

A part identifies children by position. Its `order` is a digest of the whole list, which shows whether the list has
changed. The server's parts lack that digest, so their children are read and compared instead.
"""

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from itertools import count, islice
from typing import Any

from orbit_sdk.contract import record_names
from orbit_sdk.contract.gathers import GatherPart, packed, part_name
from orbit_sdk.contract.limits import PAYLOAD_BYTES_MAX
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode, encode_text
from orbit_sdk.encoding.values import marked
from orbit_sdk.errors import IdempotencyConflict, PayloadTooLarge
from orbit_sdk.models.tasks import Task
from orbit_sdk.worker.outcomes import STEP_CHANGED, Fail
from orbit_sdk.worker.workflows import step_codec
from orbit_sdk.worker.workflows.caller import OfferedTask
from orbit_sdk.worker.workflows.child_matching import Children, Fingerprint, difference
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.publishing import BacklogFull, ChildOutcome
from orbit_sdk.worker.workflows.records import RecordValues
from orbit_sdk.worker.workflows.step_codec import GatherRecord
from orbit_sdk.worker.workflows.waits import Waits
from orbit_sdk.worker.workflows.work import Admit, Call, Work

# A replay polls, because Orbit wakes only the original when the children end.
REPLAY_POLL = timedelta(seconds=30)
CAPACITY_POLL_MAX = timedelta(seconds=60)

_RECORD_BYTES = 200  # An allowance for the record of a whole gather, apart from its children's ids.


@dataclass(frozen=True, slots=True)
class Gather:
    name: str
    children: Children
    submit: Callable[[Sequence[int]], Sequence[str]]  # takes the positions of the children to submit
    read_tasks: Callable[[Sequence[str]], Sequence[Task] | None]  # None if a task has been pruned
    read_outcomes: Callable[[Sequence[str]], Sequence[ChildOutcome] | None]  # None if a child has not ended
    strict: bool = True  # The argument of `ctx.gather` that makes a changed payload an error.


class Gathers:
    def __init__(
        self, task: OfferedTask, journal: Journal, waits: Waits, now: Callable[[], datetime], numbers: Numbers
    ) -> None:
        self._task = task
        self._task_id = task.task_id
        self._journal = journal
        self._waits = waits
        self._now = now
        self._numbers = numbers

    def run(self, gather: Gather, admit: Admit) -> Work:
        """Return the outcomes, or suspend the task. `admit` raises Cancelled after a cancel."""
        if gather.name not in self._journal.done:
            admit()
            yield from self._submit_children(gather)
            admit()  # Recording the gather may have brought news of a cancel.
            raise self._waits.of_branch(children=True)  # Orbit wakes the task at once if they have already ended.
        recorded = self._journal.read(gather.name, GatherRecord.decode)
        order = yield from self._match_children(gather, recorded.task_ids, recorded.fingerprint)
        is_replay = recorded.parent_id != self._task_id
        outcomes = yield from self._outcomes(gather, recorded.task_ids, admit, is_replay=is_replay)
        return [outcomes[position] for position in order]

    def _submit_children(self, gather: Gather) -> Work:
        fingerprint = gather.children.fingerprint
        parts = GatherParts(gather.name, self._journal.done)
        if not parts.have_order(gather.children):
            raise children_changed(gather.name)
        unchecked = parts.unchecked
        if unchecked:
            yield from _require_same_children(gather, unchecked)
        self._check_limits(gather, fingerprint)
        task_ids = parts.task_ids
        missing = [position for position in range(len(gather.children.tasks)) if position not in task_ids]
        try:
            submitted = yield Call(gather.submit, (missing,), blocks=True)
        except IdempotencyConflict as conflict:
            # An earlier attempt submitted other children under the same keys, and was lost before it recorded them.
            raise children_changed(gather.name) from conflict
        except BacklogFull as full:
            accepted = {missing[index]: task_id for index, task_id in full.accepted.items()}
            yield from self._wait_for_capacity(gather, parts, fingerprint.ordered_calls, accepted)
            raise full.refusal from None
        task_ids.update(zip(missing, submitted, strict=True))
        children = [task_ids[position] for position in sorted(task_ids)]
        parent_id = parts.first_parent_id or self._task_id
        yield from self._journal.record(gather.name, GatherRecord(parent_id, str(fingerprint), children).encode())

    def _check_limits(self, gather: Gather, fingerprint: Fingerprint) -> None:
        """Raise the errors that would otherwise come after some of the children have been submitted."""
        for position, child in enumerate(gather.children.tasks):
            if (size := len(encode(child.payload))) > PAYLOAD_BYTES_MAX:
                field = f"children[{position}].payload"
                reason = f"must be at most {PAYLOAD_BYTES_MAX} bytes, not {size}"
                message = f"{field}: {reason}"
                details = [{"field": field, "reason": reason}]
                raise PayloadTooLarge(code="PAYLOAD_TOO_LARGE", status=413, message=message, details=details)
        count = len(gather.children.tasks)
        placeholder_ids = ["0" * 32] * count
        record = GatherRecord(self._task_id, str(fingerprint), placeholder_ids).encode()
        what = f"the IDs of the {count} children of {gather.name!r}"
        self._journal.require_room(what, size=len(encode(record)))

    def _wait_for_capacity(self, gather: Gather, parts: GatherParts, order: str, accepted: Mapping[int, str]) -> Work:
        """Record the `accepted` children as a part, and suspend the task until the full queue may have room.

        Return instead, so that the gather fails, if the part would exceed the step limits or the queue has accepted no
        child of this task. In the second case, the queue may be full of such parents, which would wait for each other.
        """
        if accepted:
            # The end of its children makes room in the queue, so the task is woken then, or else after a while.
            part = new_part(self._task_id, order, accepted)
            if fits_step_limits(part, self._journal, len(gather.children.tasks)):
                yield from self._journal.record(parts.next_step_name, part)
                raise self._waits.suspended(until=self._now() + CAPACITY_POLL_MAX, children=True) from None
        elif parts.has_part_of(self._task_id):
            # Only other tasks fill the queue now, and their end does not wake this one. So it polls, and waits one
            # second longer with each attempt.
            pause = min(timedelta(seconds=self._task.attempt), CAPACITY_POLL_MAX)
            raise self._waits.suspended(until=self._now() + pause) from None

    def _match_children(self, gather: Gather, task_ids: Sequence[str], fingerprint: str) -> Work:
        """Return each child's position among the recorded ones, or fail if the children have changed.

        `fingerprint` is empty in a record of release 1.0.0.
        """
        children = gather.children
        if len(task_ids) != len(children.tasks):
            raise children_changed(gather.name, f"there were {len(task_ids)}, and are now {len(children.tasks)}")
        same_order = range(len(task_ids))
        recorded = Fingerprint.parse(fingerprint) if fingerprint else None
        if recorded is not None and children.have_order(recorded.ordered, recorded.ordered_calls):
            return same_order
        submitted = yield Call(gather.read_tasks, (task_ids,), blocks=True)
        if submitted is None:
            # If they are the same children, their old order cannot be found out.
            if recorded is not None and (gather.strict or children.are(recorded)):
                raise children_changed(gather.name)
            return same_order  # Only their number was left to compare.
        order = children.positions(submitted, strict=gather.strict)
        if isinstance(order, str):
            raise children_changed(gather.name, order)
        return order

    def _outcomes(self, gather: Gather, task_ids: Sequence[str], admit: Admit, *, is_replay: bool) -> Work:
        outcomes_step = record_names.outcomes_name(gather.name)
        if outcomes_step in self._journal.done:
            recorded_outcomes = [step_codec.decode_outcome(outcome) for outcome in self._journal.done[outcomes_step]]
            # A replay trusts the record only if all children succeeded, because the others may have been replayed too.
            if not is_replay or all(outcome.succeeded for outcome in recorded_outcomes):
                return recorded_outcomes
        current_outcomes = yield Call(gather.read_outcomes, (task_ids,), blocks=True)
        if current_outcomes is None:
            admit()
            if is_replay:
                raise self._waits.suspended(until=self._now() + REPLAY_POLL)
            raise self._waits.of_branch(children=True)
        encoded_outcomes = [step_codec.encode_outcome(outcome) for outcome in current_outcomes]
        # If the record does not fit, later attempts read the outcomes from Orbit again.
        yield from self._journal.record_if_it_fits(outcomes_step, encoded_outcomes)
        # The round trip through JSON gives numbers the types that a later attempt will read from the record.
        return [
            step_codec.decode_outcome(decode(encode_text(marked(outcome)), numbers=self._numbers))
            for outcome in encoded_outcomes
        ]


def _require_same_children(gather: Gather, task_ids: Mapping[int, str]) -> Work:
    submitted = yield Call(gather.read_tasks, (list(task_ids.values()),), blocks=True)
    if submitted is None:
        raise Fail(
            STEP_CHANGED, f"the children of {gather.name!r} have been deleted: replay the task without its steps"
        )
    for position, task in zip(task_ids, submitted, strict=True):
        if position >= len(gather.children.tasks):
            raise children_changed(gather.name, f"there are now only {len(gather.children.tasks)}")
        if not gather.children.has_at(position, task):
            raise children_changed(gather.name, difference(position, gather.children.tasks[position], task))


def children_changed(name: str, how: str = "their tasks, arguments or order differ") -> Fail:
    advice = (
        "Compute values that vary in a ctx.step. To keep the earlier children's results, ask for those children again "
        "or pass strict=False, gather any new ones separately with a name=, and replay the task"
    )
    return Fail(STEP_CHANGED, f"an earlier attempt submitted different children for {name!r}: {how}. {advice}")


class GatherNames:
    """Gives a gather the same name in every attempt: the caller's, a number, or in a branch its fingerprint.

    Releases before 2.0.0 numbered the calls in branches together with the handler's own. `_branch_calls` only serves to
    find their records, in which a gather's number is its own number plus the count of earlier calls in branches.
    """

    def __init__(self, done: RecordValues) -> None:
        self._done = done
        self._taken: set[str] = set()
        self._recorded = [name for name in done if done.is_gather(name)]
        # The recorded gathers that have numbers, in their order, by the part of the name that stands for the scope.
        self._numbered: defaultdict[str, deque[tuple[int, str]]] = defaultdict(deque)
        for number, suffix, name in sorted(record_names.numbered_gathers(self._recorded)):
            self._numbered[suffix].append((number, name))
        self._numbers: Counter[str | None] = Counter()  # the handler's own calls, by scope
        self._branch_calls: Counter[str | None] = Counter()  # by scope
        self._lock = threading.Lock()

    def choose(self, given: str | None, children: Children, scope: str | None, *, in_branch: bool) -> str:
        with self._lock:
            # Release 1.0.0 numbered all of a task's gathers in one series, and recorded no fingerprints.
            name_outside_step = record_names.gather_name(self._numbers[None] + 1)
            if step_codec.is_gather_without_fingerprint(self._done.get(name_outside_step)):
                scope = None
            counter = self._branch_calls if in_branch else self._numbers
            counter[scope] += 1
            if given is not None:
                name = given
            elif in_branch:
                name = self._name_in_branch(children, scope)
            else:
                name = self._numbered_name(children, scope)
            if children.tasks:  # An empty gather is not recorded.
                self._taken.add(name)
            return name

    def has_unreached(self, scope: str | None) -> bool:
        with self._lock:
            unreached = (name for name in self._expected if name not in self._taken)
            return any(record_names.is_default_gather_name(name, scope) for name in unreached)

    @cached_property
    def _expected(self) -> list[str]:
        """The recorded gathers, except those that began on the way to a failure, or in a cancelled branch."""
        recorded, expected = set(self._recorded), []
        coming_releases: set[str] = set()
        for name in self._done:
            if (release := record_names.release_name(name)) in self._done:
                coming_releases.add(release)
            coming_releases.discard(name)
            if name in recorded and not coming_releases and record_names.cleanup_name(name) not in self._done:
                expected.append(name)
        return expected

    def is_begun_in_branch(self, children: Children, scope: str | None) -> bool:
        """Whether an earlier attempt has begun a branch's gather of these children that is still unreached."""
        with self._lock:
            name = self._name_in_branch(children, scope)
            return name in self._done or part_name(name, 1) in self._done

    def has_numbered(self, scope: str | None) -> bool:
        """Whether an earlier attempt has begun a numbered gather in this scope that is still unreached."""
        with self._lock:
            next_name = record_names.gather_name(self._numbers[scope] + 1, scope)
            return bool(self._begun(scope, limit=1)) or part_name(next_name, 1) in self._done

    def unreached(self) -> list[GatherRecord]:
        with self._lock:
            return [GatherRecord.decode(self._done[name]) for name in self._recorded if name not in self._taken]

    def _numbered_name(self, children: Children, scope: str | None) -> str:
        own_number = self._numbers[scope]
        if not children.tasks:
            return record_names.gather_name(own_number, scope)
        begun = self._begun(scope, limit=1)
        # A named gather uses up a number too, so a deploy that adds or removes one shifts the later numbers. The
        # earliest unreached gather is therefore tried first, whatever its number.
        if begun and self._has_children(begun[min(begun)], children):
            return begun[min(begun)]
        for number in (own_number, own_number + self._branch_calls[scope]):
            if number in begun:
                return begun[number]
        names = (record_names.gather_name(number, scope) for number in count(own_number))
        return next(name for name in names if name not in self._taken)

    def _name_in_branch(self, children: Children, scope: str | None) -> str:
        # Gathers with equal children are interchangeable, so it does not matter which branch gets which number.
        names = (record_names.branch_gather_name(number, children.fingerprint.unordered, scope) for number in count(1))
        name = next(name for name in names if name not in self._taken)
        if name in self._done:
            return name
        # After a deploy, the same children can have another fingerprint, and so another name.
        for fingerprint in children.fingerprints():
            for digest in (fingerprint.unordered, fingerprint.unordered_calls):
                for earlier in self._in_branches.get((record_names.scope_suffix(scope), digest), ()):
                    if earlier not in self._taken:
                        return earlier
        # Releases before 2.0.0 numbered the gathers of branches too.
        numbered = (earlier for earlier in self._begun(scope).values() if self._has_children(earlier, children))
        return next(numbered, name)

    @cached_property
    def _in_branches(self) -> dict[tuple[str, str], list[str]]:
        """The names of the branches' recorded gathers, by their scope and by each digest of their children."""
        names = defaultdict(list)
        for name in self._recorded:
            if (suffix := record_names.scope_of_branch_gather(name)) is not None:
                fingerprint = Fingerprint.parse(GatherRecord.decode(self._done[name]).fingerprint)
                for digest in {fingerprint.unordered, fingerprint.unordered_calls}:
                    names[suffix, digest].append(name)
        return names

    def _begun(self, scope: str | None, limit: int | None = None) -> dict[int, str]:
        """Return the numbered gathers that have a record or a part but are still unreached, by number.

        With `limit`, it returns only that many of the earliest, and those whose number this call could have.
        """
        recorded = self._numbered[record_names.scope_suffix(scope)]
        while recorded and recorded[0][1] in self._taken:
            recorded.popleft()
        begun = dict(islice(((number, name) for number, name in recorded if name not in self._taken), limit))
        # A gather that waits for room in a queue has only parts, whose names do not show its number.
        own_number = self._numbers[scope]
        for number in (own_number, own_number + self._branch_calls[scope]):
            name = record_names.gather_name(number, scope)
            if name not in self._taken and (self._done.is_gather(name) or part_name(name, 1) in self._done):
                begun[number] = name
        return begun

    def _has_children(self, name: str, children: Children) -> bool:
        if name not in self._done:
            return GatherParts(name, self._done).have_order(children)
        recorded = GatherRecord.decode(self._done[name]).fingerprint
        return not recorded or children.are(Fingerprint.parse(recorded))


class GatherParts:
    def __init__(self, name: str, done: Mapping[str, Any]) -> None:
        self._gather = name
        self._parts: list[GatherPart] = []
        while self.next_step_name in done:
            self._parts.append(GatherPart.decode(done[self.next_step_name]))

    @property
    def next_step_name(self) -> str:
        return part_name(self._gather, len(self._parts) + 1)

    @property
    def task_ids(self) -> dict[int, str]:
        return {position: task_id for part in self._parts for position, task_id in part.task_ids.items()}

    @property
    def first_parent_id(self) -> str | None:
        # In a replay, this is the original.
        return self._parts[0].parent_id if self._parts else None

    def has_part_of(self, parent_id: str) -> bool:
        return any(part.parent_id == parent_id for part in self._parts)

    def have_order(self, children: Children) -> bool:
        """Whether the recorded positions still refer to the same children."""
        return all(children.have_order(part.order) for part in self._parts if part.order)

    @property
    def unchecked(self) -> dict[int, str]:
        """The children in the server's parts, which `have_order` cannot check."""
        task_ids: dict[int, str] = {}
        for part in self._parts:
            if not part.order:
                task_ids.update(part.task_ids)
        return task_ids


def new_part(parent_id: str, order: str, task_ids: Mapping[int, str]) -> dict[str, Any]:
    """`task_ids` maps positions to children, and must be in ascending order."""
    return GatherPart(parent_id, order, task_ids).encode()


def fits_step_limits(part: Mapping[str, Any], journal: Journal, children: int) -> bool:
    placeholder_ids = ["0" * 32] * children
    gather_bytes = len(packed(placeholder_ids)) + _RECORD_BYTES
    # The three records are the part, the gather and its outcomes.
    return journal.has_room(size=max(len(encode_text(part)), gather_bytes), steps=3)
