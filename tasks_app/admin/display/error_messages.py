"""Translates domain errors into the user's language.

Domain errors are in English, like the API. Those that operators are likely to see are listed here. Any other is shown
as the translated default message of its class, followed by the English message.
"""

import re
from typing import Final

from django.utils.translation import gettext, gettext_noop

from tasks_app.errors import OrbitError
from tasks_app.states import TaskState

# These must match the domain's wording exactly. A placeholder matches any text.
MESSAGES: Final = (
    gettext_noop("you do not have permission for this action"),
    gettext_noop("no such task; it may have been deleted after its retention period"),
    gettext_noop("no such queue"),
    gettext_noop("no such plan"),
    gettext_noop("the plan was deleted"),
    gettext_noop("the queue was deleted; create it again to use it"),
    gettext_noop("a running worker declares the plan; remove it from the code, or stop the workers and wait a minute"),
    gettext_noop("a connected worker serves the queue; stop it, or restart it without the queue"),
    gettext_noop("the plan %(name)s submits to the queue; delete the plan or change its queue"),
    gettext_noop("other plans submit to the queue too (%(count)s)"),
    gettext_noop("the queue has unfinished tasks; wait for them, or cancel or resolve them"),
    gettext_noop("the queue has dead letters; replay or dismiss them"),
    gettext_noop("a plan with this name already exists"),
    gettext_noop("the plan is declared in code; change it there and deploy"),
    gettext_noop("no such namespace"),
    gettext_noop("no such application"),
    gettext_noop("no such credential"),
    gettext_noop("no such credential, or it was revoked"),
    gettext_noop("a task that is %(state)s cannot be canceled"),
    gettext_noop("a task that is %(state)s cannot be replayed"),
    gettext_noop("a task that is UNKNOWN cannot be replayed; reconcile it first"),
    gettext_noop("only an UNKNOWN task can be reconciled; this one is %(state)s"),
    gettext_noop("the task has an open step, and its remaining steps would not run; resolve it individually"),
    gettext_noop("its worker reported success after the lease expired; resolve the task individually"),
    gettext_noop("the queue has stopped workflows; replay or dismiss them"),
    gettext_noop("only a FAILED task or a stopped workflow can be dismissed; this one is %(state)s"),
    gettext_noop("only a delayed or retrying task can be run now; this one is %(state)s"),
    gettext_noop("the task waits for an earlier task of its sequence"),
    gettext_noop("the task has run or changed since it was selected"),
    gettext_noop("the task's own code waits for a time, a signal or child tasks, and would only wait again"),
    gettext_noop("the task is already due, but is held back, for example by a rate limit"),
    gettext_noop("the task was already replayed"),
    gettext_noop("the task cannot be replayed, because its sensitive payload was erased"),
    gettext_noop("the task ended during this request: replay it again"),
    gettext_noop("the task is a replay that was undone: replay the original task instead"),
    gettext_noop("an unfinished task has the same unique key"),
    gettext_noop("an application with this name already exists"),
    gettext_noop("a namespace with this name already exists"),
    gettext_noop("a queue with this name already exists"),
    gettext_noop("name: must not be 32 lower-case hex digits, because such a text counts as an ID"),
    gettext_noop("name: is reserved for the credentials that a Django project creates for itself"),
    gettext_noop("the namespace has %(count)s queues and the limit is %(most)s; use an existing queue"),
    gettext_noop("the queue has %(count)s keys with exceptions and the limit is %(most)s; reset other keys first"),
    gettext_noop(
        "the namespace has %(count)s plans that are not paused and the limit is %(most)s; "
        "pause one, or have the operator raise max_plans"
    ),
    gettext_noop(
        "the namespace has %(count)s paused plans and the limit is %(most)s; "
        "reuse one by adding a version, or have the operator raise max_plans"
    ),
    gettext_noop("the plan has %(count)s versions and the limit is %(most)s; pause it and create a new plan"),
    gettext_noop(
        "the task has %(count)s signals and the limit is %(most)s; send this signal again when the task waits for it"
    ),
    gettext_noop(
        "the task's signals would exceed the limit of %(most)s bytes; send this signal again when the task waits for it"
    ),
    gettext_noop("the task has %(count)s signals and accepts no more"),
    gettext_noop("the task's signals must not exceed %(most)s bytes in total"),
    gettext_noop("the results of a task's steps must not exceed %(most)s bytes in total"),
    gettext_noop("the task has not received this signal"),
    gettext_noop("the task has no open step with that name"),
    gettext_noop("another operator has corrected a step of the task"),
    gettext_noop("the task has started since it was selected"),
    gettext_noop("the task was replayed, so it is no longer a dead letter"),
    gettext_noop("the credential was already replaced by credential %(credential)s"),
    gettext_noop(
        "this form already issued credential %(credential)s; if you lost its token, revoke it and issue another"
    ),
    gettext_noop("expires_in: the credential has expired: specify when the new one expires"),
    gettext_noop("the schedule of this version is not valid on this node"),
    gettext_noop("the new task has started: cancel it instead"),
    gettext_noop("the new task has already ended, so there is nothing to undo"),
    gettext_noop("a parent task is waiting for the new task: cancel it instead"),
    gettext_noop("the task has already received this signal"),
    gettext_noop("the task was not replayed"),
    gettext_noop("only a step result that an operator entered can be corrected"),
    gettext_noop("only the steps of a dead letter can be corrected"),
    gettext_noop("no such webhook"),
    gettext_noop("must be http://host/… or https://host/…, ASCII, at most %(most)s characters"),
    gettext_noop("must not contain a user name, password or fragment"),
    gettext_noop("this form has already created its webhook; rotate the secret if you did not save it"),
    gettext_noop("the namespace has reached its limit of %(most)s webhooks"),
    gettext_noop("an operator who is restricted to specific applications cannot change their quotas"),
    gettext_noop("the definition of this version cannot be parsed; create and activate another version"),
    gettext_noop("%(field)s: must be 1 to %(most)s characters"),
    gettext_noop("selection: must be 1 to %(most)s tasks"),
    gettext_noop("selection: none of the tasks exists any more"),
    gettext_noop("%(field)s: must be %(lowest)s to %(highest)s"),
    gettext_noop("is not valid JSON (line %(line)s, column %(column)s): %(fault)s"),
    gettext_noop("must be a single JSON value with nothing after it"),
)
_JSON_FAULTS: Final = (
    gettext_noop("Expecting value"),
    gettext_noop("Expecting property name enclosed in double quotes"),
    gettext_noop("Expecting ':' delimiter"),
    gettext_noop("Expecting ',' delimiter"),
    gettext_noop("Unterminated string starting at"),
    gettext_noop("Invalid control character at"),
)
_PATTERNS: Final[dict[str, re.Pattern[str]]] = {}


def register(*sentences: str) -> None:
    """Adds the messages of an app's domain."""
    for sentence in sentences:
        _PATTERNS[sentence] = re.compile(re.sub(r"%\\\((\w+)\\\)s", r"(?P<\1>.+?)", re.escape(sentence)))


register(*MESSAGES)


def explain(error: OrbitError) -> str:
    sentence = translate(error.message)
    summary = gettext(error.default_message)
    is_message_translated = sentence != error.message
    is_summary_translated = summary != error.default_message  # On an English page, neither is.
    if is_summary_translated and not is_message_translated:
        return f"{summary} ({error.message})"
    return sentence


def translate(message: str) -> str:
    translation = gettext(message)
    if translation != message:
        return translation
    for sentence, pattern in _PATTERNS.items():
        if match := pattern.fullmatch(message):
            return gettext(sentence) % {name: _shown(name, part) for name, part in match.groupdict().items()}
    return message


def _shown(name: str, part: str) -> str:
    """Translates a placeholder's text if it is a JSON fault or a task state. In English, a state keeps its API name."""
    if name == "fault" and part in _JSON_FAULTS:
        return gettext(part)
    if name != "state" or part not in TaskState.values:
        return part
    label = TaskState(part).label
    return part if gettext(label) == label else gettext(label)
