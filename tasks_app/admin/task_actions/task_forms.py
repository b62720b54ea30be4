"""Form fields and arguments that several task actions share."""

import json
import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any, Final

from django import forms
from django.db.models import QuerySet
from django.utils.translation import gettext as _
from unfold.widgets import UnfoldAdminTextareaWidget

from tasks_app.admin.display.json_viewer import compact, pretty_print
from tasks_app.admin.forms import fields
from tasks_app.admin.forms.actions import FormData, StrOrPromise
from tasks_app.contract import celery_calls
from tasks_app.domain.operators.rights import Operator
from tasks_app.domain.workflows.step_decisions import count_corrections
from tasks_app.errors import InvalidArgument
from tasks_app.limits import JSON_DEPTH_MAX
from tasks_app.models import Handler, Namespace, Queue, Step, Task
from tasks_app.rules.submission_request import SubmitRequest, priority_range
from tasks_app.states import Policy, Steps, StepState, TaskState
from tasks_app.wire.strict_json import parse_document

NAMES_LISTED_MAX: Final = 5
SUGGESTIONS_MAX: Final = 500
DEFAULT_VERSION: Final = "v1"
_CELERY_REFERENCE_LENGTH: Final = 32


class BoundedJson(fields.Json):
    """A JSON field that has the same limits of size and depth as the HTTP API.

    The API limits the depth of a whole request. `level` says how deep this value would be nested in one.
    """

    def __init__(self, *, bytes_max: int, level: int = 1, rows: int = 3, **kwargs: Any) -> None:
        attrs = {"rows": rows, "spellcheck": "false", "class": "orbit-mono"}
        super().__init__(widget=UnfoldAdminTextareaWidget(attrs=attrs), **kwargs)
        self._bytes_max, self._depth_max = bytes_max, JSON_DEPTH_MAX - level
        self._stored: str | None = None

    def edit(self, stored: str, *, shown: str | None = None) -> str:
        """Remembers the stored document, and returns the initial text, indented if that fits the size limit."""
        self._stored = stored
        text = stored if shown is None else shown
        indented = pretty_print(text)
        return indented if len(indented.encode()) <= self._bytes_max else text

    def clean(self, value: Any) -> str | None:
        text = super().clean(value)
        if text is None:
            return None
        text = text.replace("\r\n", "\n")  # Browsers send line breaks as CRLF. In JSON, they occur only between values.
        text = self._without_indentation(text)
        size = len(text.encode())
        if size > self._bytes_max:
            message = _("This value has %(size)s bytes. The limit is %(limit)s.")
            raise forms.ValidationError(message % {"size": size, "limit": self._bytes_max})
        try:
            parse_document(text, depth_max=self._depth_max)
        except InvalidArgument as error:
            message = _("This value must not be nested deeper than %(limit)s levels.")
            raise forms.ValidationError(message % {"limit": self._depth_max}) from error
        return text

    def _without_indentation(self, text: str) -> str:
        # If only whitespace differs, this returns the stored text itself, so that the document counts as not edited.
        if self._stored is None:
            return text
        compacted = compact(text)
        if compacted == compact(self._stored):
            return self._stored
        # An indented text must be compacted, because lists and searches recognize a Celery message by a piece of its
        # compact text. A text on one line is kept as the operator typed it.
        return compacted if "\n" in text else text


def check_priority(priority: int | None, namespace: Namespace) -> None:
    lowest, highest = priority_range(Policy(namespace.policy))
    if priority is not None and not lowest <= priority <= highest:
        message = _("Enter a number from %(lowest)s to %(highest)s.") % {"lowest": lowest, "highest": highest}
        raise forms.ValidationError({"priority": message})


def lacks_celery_message(handler_version: str | None, payload: str | None) -> bool:
    """Whether a Celery handler would get a payload that is not a Celery message, and fail with INVALID_PAYLOAD."""
    if handler_version != celery_calls.VERSION:
        return False
    # Integers are read as floats, because Python refuses to parse an integer with very many digits.
    match json.loads(payload or "null", parse_int=float):
        case {"celery": {"reference": str(reference)}}:
            return not (len(reference) == _CELERY_REFERENCE_LENGTH and reference.isalnum())
    return True


def listed(names: Sequence[str]) -> str:
    first = ", ".join(f"“{name}”" for name in names[:NAMES_LISTED_MAX])
    more = len(names) - NAMES_LISTED_MAX
    return first if more <= 0 else _("%(names)s and %(count)s more") % {"names": first, "count": more}


def sentences(*parts: StrOrPromise | None) -> str:
    return " ".join(str(part) for part in parts if part)


def seen_state(task: Task) -> str:
    """Returns text such as "FAILED · corrected 1 · 7". The last number is the revision."""
    # Correcting a step's result does not change the revision, so the text also counts the corrections.
    is_correctable = task.state == TaskState.FAILED and task.steps >= Steps.RECORDED
    corrections = count_corrections(task.task_id) if is_correctable else 0
    corrected = f" · corrected {corrections}" if corrections else ""
    return f"{task.state}{corrected} · {task.revision}"


def seen_corrections(data: FormData) -> int:
    match = re.search(r"corrected (\d+)", data["seen"])
    return int(match[1]) if match else 0


def guarded(operator: Operator, data: FormData) -> dict[str, Any]:
    return {"revision": int(data["seen"].rpartition(" ")[2]), "actor": operator.actor}


def is_dead_letter(task: Task) -> bool:
    return task.state == TaskState.FAILED and task.replayed_as is None and task.dismissed_at is None


def open_step(task: Task) -> str | None:
    if task.steps != Steps.OPEN:
        return None
    return Step.objects.filter(task_id=task.task_id, state=StepState.OPEN).values_list("name", flat=True).first()


def suggest_handlers(field: forms.Field, handlers: QuerySet[Handler]) -> list[str]:
    # With `autocomplete="off"`, the browser's Back button would empty the field.
    field.widget.attrs["list"] = "orbit-handlers"
    handlers = handlers.exclude(handler_version=celery_calls.VERSION)  # Only Celery can write their payloads.
    names = list(handlers.order_by("handler").values_list("handler", flat=True).distinct()[: SUGGESTIONS_MAX + 1])
    if len(names) > SUGGESTIONS_MAX:
        note = _("Only the first %(count)s handlers are suggested. You can type any name.")
        field.help_text = sentences(field.help_text, note % {"count": SUGGESTIONS_MAX})
    return names[:SUGGESTIONS_MAX]


def handler_versions(queue: Queue, handler: str) -> list[str]:
    known = Handler.objects.filter(namespace_id=queue.namespace_id, handler=handler)
    return sorted(set(known.values_list("handler_version", flat=True)))


def new_handler_warning(namespace_id: str, task: SubmitRequest) -> str | None:
    known = Handler.objects.filter(namespace_id=namespace_id)
    if known.filter(handler=task.handler, handler_version=task.handler_version).exists():
        return None
    warning = _(
        "The handler “%(handler)s” (version %(version)s) is new to this namespace, so its tasks wait until a worker "
        "registers it."
    ) % {"handler": task.handler, "version": task.handler_version}
    similar = get_close_matches(task.handler, set(known.values_list("handler", flat=True)), n=1)
    if not similar or similar == [task.handler]:
        return warning
    return sentences(warning, _("Did you mean “%(handler)s”?") % {"handler": similar[0]})
