"""Delivers a round of outbox commands, and sends the cancels among them in one request. Each relay subclasses it.

A project can cancel thousands of tasks in one transaction, and a request for each would take too long. So a round reads
the due commands in pages (`due_commands.py`), and delivers each page in three steps:

1. It finds the task ID for each cancel. That can take requests: an entry that was canceled unsent needs a placeholder
   first, and a signal that was stored before the cancel must be delivered before it.
2. It sends the cancels together. A cancel can cover a *tree*, which is a task with its descendants.
3. It delivers the remaining commands one by one (`commands.py`). These include each cancel that Orbit has left out of
   its answer, because sending it alone finds the exact error.

The commands of one transaction are a *group*, which can fill several pages. Suppose that a group cancels all the tasks
of a sequence. If the first page ended the head, a task on the second page could start before its own cancel arrives.
A group that continues beyond the page is the *cut group*. For its cancels, the relay sets `defer`: Orbit then leaves a
task alone if other tasks wait for it, and answers DEFERRED. The relay moves those cancels to the end of their group,
and sends them again there (docs/internals/decisions/cancels.md).
"""

from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import takewhile
from typing import Any, ClassVar, NamedTuple

from . import statements
from .commands import COMMANDS_PER_ROUND, IS_CANCELING, Command, Delivery, TaskT, record_delivery, record_refusal
from .due_commands import DEFERRED, END_OF_GROUP, Due, Page, due_pages
from .erasures import Database
from .table import COMMAND_TABLE, ENTRY_TABLE
from .tree_cancels import CancelRequest, request_of

PLACEHOLDERS_MAX = 32  # in one request
TOO_LATE = "FAILED_PRECONDITION"  # the error code of a cancel that its task's state forbids
UNFINISHED = "UNFINISHED"  # Orbit's answer for a tree that takes several requests
IN_PROGRESS = "IN_PROGRESS"  # how a round counts the cancels that are DEFERRED or UNFINISHED


class CancelAnswer(NamedTuple):
    """Orbit's answer to one CancelRequest. If all fields are None, the cancel has been delivered."""

    refusal: str | None = None  # why the cancel, or a part of it, was refused
    pending: str | None = None  # DEFERRED or UNFINISHED, if it has to be sent again
    refusal_code: str | None = None  # the refusal's error code, unless it is TOO_LATE


class _Cancel(NamedTuple):
    """A stored cancel whose task ID is known, so that it can be sent together with others."""

    command: Command
    task_id: str
    due: Due  # its group, and whether Orbit has deferred it before
    has_later_signals: bool  # Its task has further commands, which must be delivered after it.


@dataclass
class _Plan:
    """How the cancels of one page are delivered. `_prepare_page` fills it in, and `_send_together` adds to it."""

    cut_group: datetime | None  # the group whose cancels continue beyond this page
    task_ids: dict[int, str]  # by command ID: the task IDs that have been found for cancels so far
    cancels: list[_Cancel] = field(default_factory=list)  # to send together
    one_by_one: list[str] = field(default_factory=list)  # references whose commands are delivered alone afterwards

    def add(self, due: Due, commands: Sequence[Command]) -> None:
        """Add a task's cancels, up to its first other command. The first cancel's task ID must have been found."""
        # A cancel is "known" unless a later release has written it in a form that this one cannot deliver.
        leading_cancels = list(takewhile(lambda command: command.is_known_cancel, commands))
        task_id = self.task_ids[commands[0].id]
        has_later_signals = len(leading_cancels) < len(commands)
        self.cancels += [_Cancel(command, task_id, due, has_later_signals) for command in leading_cancels]


class RoundDelivery(Delivery[TaskT]):
    """Delivers the due commands of one database and destination, one round at a time.

    `connection` returns Django's connection to `database`.

    The base class handles single commands. It provides `pending` (read a task's commands), `send` (deliver one and
    delete it), and `_task_id`, which may submit a placeholder to get an ID.
    """

    orbit_error: ClassVar[type[Exception]]  # the base class of the errors that requests to Orbit raise
    permanent_errors: ClassVar[tuple[type[Exception], ...]]  # A retry would not fix these.

    def __init__(self, database: Database, connection: Callable[[], Any], destination: str) -> None:
        super().__init__(database, destination)
        self._connection = connection
        self._outcomes: Counter[str] = Counter()

    def deliver_round(self) -> Counter[str]:
        """Deliver some of what is due. Count the commands that are now SENT, REFUSED, still PENDING, or IN_PROGRESS."""
        self._outcomes = Counter()
        for page in due_pages(self._database, self._connection(), self._destination):
            self._deliver_page(page)
            if self._is_cut_off():
                break
        return self._outcomes

    def _deliver_page(self, page: Page) -> None:
        """Send a page's cancels together, and then deliver the commands that are left one by one."""
        plan = self._prepare_page(page)
        if plan.cancels and not self._is_cut_off():
            self._send_together(plan.cancels, plan)
        references = list(dict.fromkeys(plan.one_by_one))
        for reference in references[:COMMANDS_PER_ROUND]:
            if not self._is_cut_off():
                self._try_in_order(self.pending(reference), self._send_alone)

    def _prepare_page(self, page: Page) -> _Plan:
        """Plan a page's cancels, and make the requests that must precede them.

        Such a request delivers a signal, or finds the task of an unsent entry. A page makes requests for at most
        COMMANDS_PER_ROUND references, and ends at the next reference that would need one.

        The cancels after that point wait too, even if they need no request. Several references can name the same unique
        task, so a later cancel could otherwise overtake a signal for that task.
        """
        by_reference = self._pending_by_reference([due.reference for due in page.tasks])
        first_cancels = [commands[0] for commands in by_reference.values() if commands[0].is_known_cancel]
        plan = _Plan(page.cut_group, self._task_ids(first_cancels))
        request_count = 0
        for due in page.tasks:
            commands = by_reference.get(due.reference, [])
            if not commands:  # Another relay has delivered them meanwhile.
                continue
            # `task_ids` lacks the first command if that is not a cancel, or if the ID of its task is not known yet.
            needs_request = commands[0].id not in plan.task_ids
            if needs_request:
                if request_count == COMMANDS_PER_ROUND or self._is_cut_off():
                    plan.cut_group = due.group  # The page now ends here, so this group has more to come.
                    break
                request_count += 1
                commands = self._try_in_order(commands, partial(self._prepare, plan=plan))
            if commands and commands[0].id in plan.task_ids:
                plan.add(due, commands)
        return plan

    def _prepare(self, command: Command, plan: _Plan) -> bool:
        """Deliver a signal, or find the task ID for a cancel and note it in the plan.

        Return True if nothing is left to do for the command, so that the task's next command can be prepared.
        """
        if not command.is_known_cancel:
            return self._send_alone(command)
        if plan.one_by_one:  # An earlier search for a task has failed, so this one would probably fail too.
            plan.one_by_one.append(command.reference)
            return False
        try:
            task_id = self._task_id(command)
        # The queue may be too full for the placeholder, and have room after the other cancels. So the command is tried
        # again alone, and only a failure of that second try is recorded.
        except self.orbit_error:
            plan.one_by_one.append(command.reference)
            return False
        if task_id is None:  # Orbit does not have the task, and will not get it.
            record_delivery(self._database, command.id)  # This deletes the command.
            return True
        plan.task_ids[command.id] = task_id
        return False

    def _send_alone(self, command: Command) -> bool:
        """Deliver a command in its own request. Return True, which tells `_try_in_order` to go on."""
        self.send(command)
        return True

    def _try_in_order(self, commands: list[Command], deliver: Callable[[Command], bool]) -> list[Command]:
        """Pass one task's commands to `deliver` in order, until it returns False. Return that command and the rest.

        After a permanent error, the command is refused and the next one is tried. After any other error, the remaining
        commands are postponed, and the result is empty.
        """
        for index, command in enumerate(commands):
            try:
                if not deliver(command):
                    return commands[index:]
                self._outcomes["SENT"] += 1
            except self.orbit_error as error:
                if isinstance(error, self.permanent_errors) and not self.needs_upgrade(error):
                    self._refuse(command, *self._describe(error))
                    continue
                self._back_off(command, error)
                self._outcomes["PENDING"] += len(commands) - index
                break
        return []

    def _send_together(self, cancels: Sequence[_Cancel], plan: _Plan) -> None:
        """Send the cancels in one request, and record the answers. Add what is left to `plan.one_by_one`."""
        answers = self._cancel_together(_requests_by_task(cancels, plan.cut_group))
        # A large tree uses up the time of its request. That must not delay the cancels of other groups.
        unfinished = [cancel for cancel in cancels if answers.get(cancel.task_id) == CancelAnswer(pending=UNFINISHED)]
        unfinished_groups = {cancel.due.group for cancel in unfinished}
        if len(unfinished_groups) > 1:
            for group in sorted(unfinished_groups):
                of_group = [cancel for cancel in unfinished if cancel.due.group == group]
                answers |= self._cancel_together(_requests_by_task(of_group, plan.cut_group))
        delivered_ids, deferred_ids = [], []
        for command, task_id, _, has_later_signals in cancels:
            answer = answers.get(task_id)
            if answer is None:
                plan.one_by_one.append(command.reference)
            elif answer.pending is not None:
                self._outcomes[IN_PROGRESS] += 1
                if answer.pending == DEFERRED:
                    deferred_ids.append(command.id)
            else:
                if answer.refusal is None:
                    delivered_ids.append(command.id)
                else:
                    self._refuse(command, answer.refusal_code or TOO_LATE, answer.refusal)
                if has_later_signals:
                    plan.one_by_one.append(command.reference)
        if delivered_ids:
            self._outcomes["SENT"] += statements.delete(self._connection(), delivered_ids, COMMAND_TABLE)
        if deferred_ids and plan.cut_group is not None:
            self._move_to_end_of_group(deferred_ids, plan.cut_group)

    def _move_to_end_of_group(self, command_ids: Sequence[int], group: datetime) -> None:
        """Make deferred cancels due just after the other commands of their group."""
        table = statements.by_index(self._connection(), "PRIMARY", COMMAND_TABLE)
        update = f"UPDATE {table} SET error_code = %s, next_attempt_at = %s"
        due_at = group + END_OF_GROUP
        self._database.execute(f"{update} WHERE id IN ({statements.id_list(command_ids)})", DEFERRED, due_at)

    def _refuse(self, command: Command, code: str, message: str) -> None:
        self._log_refusal(command, code, message)
        record_refusal(self._database, command.id, code, message)
        self._outcomes["REFUSED"] += 1

    def _pending_by_reference(self, references: Sequence[str]) -> dict[str, list[Command]]:
        """Read the pending commands of these tasks. Each task's list has the oldest first."""
        if not references:
            return {}
        # The state is selected instead of filtered on. With a condition on it, stale statistics could make the database
        # read every pending command.
        columns = ", ".join(Command._fields)
        markers = ", ".join(["%s"] * len(references))
        is_pending = "state = 'PENDING' AND destination = %s"
        statement = f"SELECT {is_pending}, {columns} FROM {COMMAND_TABLE} WHERE reference IN ({markers})"
        rows = self._database.execute(statement, self._destination, *references)
        pending = [Command._make(values) for is_wanted, *values in rows if is_wanted]
        commands = defaultdict(list)
        for command in sorted(pending):
            commands[command.reference].append(command)
        return commands

    def _task_ids(self, cancels: Sequence[Command]) -> dict[int, str]:
        """Return the task IDs for the cancels, by command ID. Leave out those that need a request of their own.

        A sent entry has its task's ID. A cancel without an entry uses its reference, which Orbit accepts as an ID. An
        unsent entry needs a placeholder. Several placeholders are submitted together here, and a single one is left to
        `_prepare`.
        """
        entry_ids = sorted({command.entry_id for command in cancels if command.entry_id})
        rows = self._entries(f"task_id, {IS_CANCELING}", entry_ids) if entry_ids else []
        unsent_ids = [entry_id for entry_id, _, is_canceling in rows if is_canceling]
        task_id_by_entry = {entry_id: task_id for entry_id, task_id, _ in rows}
        if len(unsent_ids) > 1:
            task_id_by_entry |= self._take_keys(unsent_ids)
        task_ids = {}
        for command in cancels:
            # No entry has the ID 0, so a command without an entry gets its reference.
            task_id = task_id_by_entry.get(command.entry_id or 0, command.reference)
            if task_id:  # It is empty for an entry that is still unsent.
                task_ids[command.id] = task_id
        return task_ids

    def _take_keys(self, entry_ids: Sequence[int]) -> dict[int, str]:
        """Submit placeholders for canceled, unsent entries, and mark those that Orbit accepts as sent.

        Return the placeholders' task IDs by entry ID.
        """
        task_id_by_entry: dict[int, str] = {}
        for start in range(0, len(entry_ids), PLACEHOLDERS_MAX):
            rows = self._entries(f"{ENTRY_TABLE}.key, request", entry_ids[start : start + PLACEHOLDERS_MAX])
            task_id_by_key = self._submit_placeholders({key: request for _, key, request in rows}) if rows else {}
            if not task_id_by_key:  # The queue may be full, or Orbit unavailable.
                break
            task_id_by_entry |= {entry_id: task_id_by_key[key] for entry_id, key, _ in rows if key in task_id_by_key}
        sent_columns = {
            "state": "SENT",
            "error_code": "",
            "error_message": "",
            "updated_at": self._database.timestamp(),
        }
        changes = {entry_id: {**sent_columns, "task_id": task_id} for entry_id, task_id in task_id_by_entry.items()}
        statements.update_where(self._connection(), changes, IS_CANCELING)
        return task_id_by_entry

    def _entries(self, columns: str, ids: Sequence[int]) -> list[Any]:
        """Read `id` and the given columns of these entries."""
        table = statements.by_index(self._connection(), "PRIMARY")
        return self._database.execute(f"SELECT id, {columns} FROM {table} WHERE id IN ({statements.id_list(ids)})")

    @abstractmethod
    def _submit_placeholders(self, requests: Mapping[str, str]) -> dict[str, str]:
        """Submit a placeholder for each request, given by idempotency key. Return the accepted ones' IDs by key."""

    @abstractmethod
    def _cancel_together(self, requests: Mapping[str, CancelRequest]) -> dict[str, CancelAnswer]:
        """Send the requests, given by task ID, in one call. Return an answer for each task that Orbit handled."""

    @abstractmethod
    def _log_refusal(self, command: Command, code: str, message: str) -> None: ...

    @abstractmethod
    def _back_off(self, command: Command, error: Any) -> None:
        """Postpone a command after a temporary error."""

    def _is_cut_off(self) -> bool:
        """Whether Orbit could not be reached in this round, which ends the round. The SDK's relay overrides this."""
        return False


def _requests_by_task(cancels: Sequence[_Cancel], cut_group: datetime | None) -> dict[str, CancelRequest]:
    """Return one request for each task, which covers all its cancels."""
    requests: dict[str, CancelRequest] = {}
    for command, task_id, due, _ in cancels:
        # A cancel that was deferred before is at the end of its group now, and must not be deferred again.
        may_defer = due.group == cut_group and not due.is_deferred
        request = request_of(command.reference, command.payload)._replace(defer=may_defer)
        requests[task_id] = requests[task_id].combined_with(request) if task_id in requests else request
    return requests
