"""Decides whether a child is one that an earlier attempt has submitted.

A child is its task and its arguments. A deploy may have changed its options, or renamed the task and given it an alias.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice, product
from typing import Any, Self

from orbit_sdk.contract.calls import is_call
from orbit_sdk.contract.record_names import digest
from orbit_sdk.encoding.jsoncodec import decode, encode_text
from orbit_sdk.encoding.values import unmarked
from orbit_sdk.models.tasks import SubmitTask, Task

type Aliases = Mapping[str, Sequence[str]]  # the former names of tasks, by their current names

_NAMINGS_MAX = 64  # combinations of former names that are tried for one gather
_SHOWN_LENGTH_MAX = 100


@dataclass(frozen=True)
class Fingerprint:
    """Digests of a gather's children. The first two include Django's priority, and are all that 2.0.0 stored."""

    ordered: str
    unordered: str
    ordered_calls: str = "0"
    unordered_calls: str = "0"

    @classmethod
    def of(cls, children: Sequence[SubmitTask]) -> Self:
        payloads = [(child, _stored(child.payload)) for child in children]
        contents = [_text(child.handler, child, payload) for child, payload in payloads]
        calls = [_text(child.handler, child, arguments_in(payload)) for child, payload in payloads]
        return cls(digest(contents), digest(sorted(contents)), digest(calls), digest(sorted(calls)))

    @classmethod
    def parse(cls, text: str) -> Self:
        return cls(*text.split())

    def __str__(self) -> str:
        return f"{self.ordered} {self.unordered} {self.ordered_calls} {self.unordered_calls}"


class Children:
    """The children of one call of `gather`."""

    def __init__(self, tasks: Sequence[SubmitTask], aliases: Aliases) -> None:
        self.tasks = tasks
        self.fingerprint = Fingerprint.of(tasks)
        self._aliases = aliases

    def fingerprints(self) -> Iterator[Fingerprint]:
        """Yield the current fingerprint, and then those under the tasks' former names."""
        yield self.fingerprint
        renamed = sorted({task.handler for task in self.tasks if self._aliases.get(task.handler)})
        namings = product(*((name, *self._aliases[name]) for name in renamed))
        for naming in islice(namings, 1, _NAMINGS_MAX):
            names = dict(zip(renamed, naming, strict=True))
            yield Fingerprint.of([replace(task, handler=names.get(task.handler, task.handler)) for task in self.tasks])

    def have_order(self, *digests: str) -> bool:
        return any(own.ordered in digests or own.ordered_calls in digests for own in self.fingerprints())

    def are(self, recorded: Fingerprint) -> bool:
        """Whether these are the recorded children, in any order."""
        return any(
            own.unordered == recorded.unordered or own.unordered_calls == recorded.unordered_calls
            for own in self.fingerprints()
        )

    def positions(self, submitted: Sequence[Task], *, strict: bool) -> list[int] | str:
        """Return for each child the position of an equal submitted task, or else say what differs.

        Without `strict`, the children without an equal task get the remaining ones in order, if the handlers agree.
        """
        unassigned: dict[str, deque[int]] = defaultdict(deque)
        for position, task in enumerate(submitted):
            unassigned[call_of(task, self._aliases)].append(position)
        assigned: dict[int, int] = {}
        for index, child in enumerate(self.tasks):
            if equal := unassigned[call_of(child, self._aliases)]:
                assigned[index] = equal.popleft()

        other_children = [index for index in range(len(self.tasks)) if index not in assigned]
        other_tasks = sorted(position for left in unassigned.values() for position in left)
        for index, position in zip(other_children, other_tasks, strict=True):
            child, task = self.tasks[index], submitted[position]
            if strict or child.handler != _current_name(task.handler, self._aliases):
                return difference(index, child, task)
            assigned[index] = position
        return [assigned[index] for index in range(len(self.tasks))]

    def has_at(self, index: int, submitted: Task) -> bool:
        return call_of(self.tasks[index], self._aliases) == call_of(submitted, self._aliases)


def difference(index: int, child: SubmitTask, submitted: Task) -> str:
    is_hidden = child.sensitive or submitted.sensitive
    before, now = _shown(submitted, is_hidden=is_hidden), _shown(child, is_hidden=is_hidden)
    if before == now:
        return f"children[{index}], {now}, has other arguments"
    return f"children[{index}] was {before}, and is now {now}"


def _shown(task: SubmitTask | Task, *, is_hidden: bool) -> str:
    arguments = "…" if is_hidden else encode_text(arguments_in(_stored(task.payload)))
    shortened = arguments if len(arguments) <= _SHOWN_LENGTH_MAX else f"{arguments[:_SHOWN_LENGTH_MAX]}…"
    return f"{task.handler}@{task.handler_version} with {shortened}"


def call_of(task: SubmitTask | Task, aliases: Aliases) -> str:
    """Return a text that is the same for equal children."""
    return _text(_current_name(task.handler, aliases), task, arguments_in(_stored(task.payload)))


def content_of(task: SubmitTask | Task) -> str:
    """Like `call_of`, but with the task's own name and Django's priority. Stored keys depend on this form."""
    return _text(task.handler, task, _stored(task.payload))


def arguments_in(payload: Any) -> Any:
    """Return the payload without the priority that a Django task has in it."""
    if isinstance(payload, dict) and is_call(payload):
        return {name: value for name, value in payload.items() if name != "priority"}
    return payload


def _current_name(handler: str, aliases: Aliases) -> str:
    return next((name for name, former_names in aliases.items() if handler in former_names), handler)


def _text(handler: str, task: SubmitTask | Task, payload: Any) -> str:
    return f"{handler} {task.handler_version} {task.payload_version} {encode_text(payload)}"


def _stored(payload: Any) -> Any:
    # The round trip through JSON gives a new payload the form of a stored one.
    return _with_sorted_keys(decode(encode_text(unmarked(payload))))


def _with_sorted_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _with_sorted_keys(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return [_with_sorted_keys(item) for item in value]
    return value
