"""`@operation` declares a method of the API once, for the checks before its view and for the OpenAPI 3.1 document.

drf-spectacular finds the operations through the project's URLs. Each request body needs an entry in `EXAMPLES`, and
`_REPLACEMENTS` says which of its values the reader must change. Other apps register theirs with `add_components`.
"""

import inspect
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any, Final, TypeVar

from drf_spectacular.utils import extend_schema

from tasks_app import limits
from tasks_app.api.description.schema_components import COMPONENTS, KEY
from tasks_app.contract.declarations import Message
from tasks_app.states import Action
from tasks_app.wire.json_schema import STRING, Schema, array_of, declared, described, integer, ref, response_object

Handler = TypeVar("Handler", bound=Callable[..., Any])

BEARER: Final = "bearer"
_INTERNAL: Final = "x-internal"
_COMMON_ERROR_STATUSES: Final = (400, 401, 403, 408, 413, 415, 429, 500, 503)
_PATH_IDS: Final = {
    "task_id": "The task's ID, or its reference: the first 32 hex digits of the SHA-256 of its idempotency key.",
    "queue_id": "The queue's ID, or its name if that has no `/` or `:`.",
}
_RESOLVED: Final = described(
    response_object(reference=ref("Id"), task_id=ref("Id")),
    "Present if the path has a task's reference in place of its ID. It names the task that was found.",
)
_ERROR_DESCRIPTIONS: Final[Mapping[int, str]] = {
    400: "INVALID_ARGUMENT: `details` identifies the invalid field and the rule that it violates.",
    401: "UNAUTHENTICATED: the credential is missing, unknown, expired or revoked.",
    403: "PERMISSION_DENIED: the credential lacks the action, or the queue is outside its scope.",
    404: "NOT_FOUND: the object does not exist in this namespace.",
    408: "INVALID_ARGUMENT: the request did not arrive in time.",
    409: "IDEMPOTENCY_CONFLICT, REVISION_CONFLICT, FAILED_PRECONDITION or ALREADY_EXISTS.",
    413: "PAYLOAD_TOO_LARGE.",
    415: "UNSUPPORTED_MEDIA_TYPE: the body must be `application/json`, without a content encoding.",
    429: "RATE_LIMITED, QUEUE_FULL, APPLICATION_FULL or QUOTA_EXCEEDED. `Retry-After` gives the time to wait.",
    500: "INTERNAL.",
    502: "UPSTREAM_FAILED.",
    503: "UNAVAILABLE: repeat the same request, with the same idempotency key if it has one.",
}

YOUR_ID: Final = "0" * 32  # a placeholder in examples

_HANDLER: Final = {"handler": "echo", "handler_version": "v1"}
_TASK: Final = {"queue": "work", **_HANDLER, "payload_version": "v1", "payload": {"text": "hello"}}
_DEFINITION: Final = {
    "schedule": {"cron": "0 3 * * *", "timezone": "UTC"},
    "misfire": "FIRE_ONCE",
    "overlap": "SKIP",
    "task": _TASK,
}
_DECISION: Final = {"decision": "SUCCEEDED", "reason": "The provider's log shows the payment."}

EXAMPLES: Final[dict[str, dict[str, Any]]] = {
    "TaskRequest": _TASK,
    "BatchRequest": {"items": [{"idempotency_key": key, "task": _TASK} for key in ("greeting-1", "greeting-2")]},
    "CancelRequest": {"revision": "1", "reason": "The order was withdrawn."},
    "CancelTreeRequest": {"reason": "The import was withdrawn."},
    "CancelSelection": {"handler": "echo", "dry_run": True},
    "RunNowRequest": {"revision": "1", "reason": "The mail server is back."},
    "RunNowSelection": {"handler": "echo", "dry_run": True},
    "SignalRequest": {"name": "approved", "payload": {"by": "ana"}},
    "ReconcileRequest": {"revision": "4", **_DECISION},
    "ReconcileSelection": {"tasks": [{"task_id": YOUR_ID, "revision": "4"}], **_DECISION},
    "ReplayRequest": {"delay_ms": 1000},
    "ReplaySelection": {"queue_id": YOUR_ID, "handler": "echo", "limit": 10},
    "DismissRequest": {"revision": "4", "reason": "The report was sent by hand."},
    "QueueRequest": {"name": "thumbnails", "max_running": 10},
    "QueueChange": {"revision": "1", "start_rate": {"starts": 100, "per_ms": 1000}},
    "QueueKeyRequest": {"key": "customer-42", "max_running": 2},
    "LiftHoldRequest": {"key": "customer:42"},
    "PauseRequest": {"reason": "The provider is down."},
    "PlanRequest": {"name": "nightly-echo", "definition": _DEFINITION},
    "PlanSetRequest": {"name": "nightly-echo", "definition": _DEFINITION},
    "PlanName": {"name": "nightly-echo"},
    "PlanVersionRequest": {"definition": {**_DEFINITION, "schedule": {"interval_ms": 3_600_000}}},
    "PlanActivation": {"version": 2, "revision": "2"},
    "PlanNote": {"note": "Planned maintenance."},
    "PlanSyncRequest": {
        "source": "docs-example",
        "worker_id": "5f0c2a9e7b1d4c3e8a6f9b2d1e4c7a30",
        "plans": [{"name": "declared-echo", "definition": _DEFINITION}],
    },
    "AdvanceRequest": {"queue_ids": [YOUR_ID], "handler": _HANDLER["handler"], "interval_ms": 1000},
    "DueWorkRequest": {"worker_name": "worker-1", "queue_ids": [YOUR_ID], "handlers": [_HANDLER]},
    "OutboxCancels": {"tasks": [{"task_id": YOUR_ID, "reason": "The order was withdrawn."}]},
    "EndingWatch": {"kind": "SETTLEMENT", "handlers": ["shop.tasks.charge"]},
    "EndingConfirmation": {"ending_ids": ["0192f3a47c5e7b1a8d2c4e6f8a0b1c2d"]},
    "FailureWatch": {"handlers": ["shop.tasks.export"]},
    "FailureConfirmation": {"task_ids": ["0192f3a47c5e7b1a8d2c4e6f8a0b1c2d"]},
    "OutboxRows": {"outbox": "1" * 32, "sent_at": 0, "rows": [{"kind": "CANCEL", "task_id": "1" * 32}]},
    "OutboxKeys": {"keys": ["greeting-1"]},
    "AlertClaim": {"kind": "INCIDENTS"},
    "Empty": {},
}

_REPLACEMENTS: Final = {
    "queue": "the name of your queue",
    "queue_id": "an ID from `GET /v1/queues`",
    "queue_ids": "IDs from `GET /v1/queues`",
    "task_id": "your task's ID",
    "operation_id": "your operation's ID",
    "revision": "the revision that you last read",
}


@dataclass(frozen=True)
class Parameter:
    name: str
    schema: Schema
    description: str = ""
    required: bool = False
    repeats: bool = False
    location: str = "query"
    example: str | int | None = None

    def document(self) -> Schema:
        schema = array_of(self.schema) if self.repeats else self.schema
        document = {"name": self.name, "in": self.location, "required": self.required, "schema": schema}
        if self.example is not None:
            document["example"] = self.example
        return {**document, "description": self.description} if self.description else document


@dataclass(frozen=True)
class Returns:
    """One successful response: the schema of its `data` (None: no body), and descriptions of its headers."""

    data: Schema | None
    description: str
    headers: Mapping[str, str] | None = None

    def document(self, optional_members: Mapping[str, Schema]) -> Schema:
        document: Schema = {"description": self.description}
        if self.headers:
            document["headers"] = {name: {"description": text, "schema": STRING} for name, text in self.headers.items()}
        if self.data is not None:
            data = self.data
            if optional_members and "$ref" in data:  # Client generators ignore what is beside a `$ref`.
                data = {"allOf": [data, {"type": "object", "properties": optional_members}]}
            elif optional_members:
                data = {**data, "properties": {**data["properties"], **optional_members}}
            document["content"] = _content(response_object(request_id=ref("Id"), data=data))
        return document


LIMIT: Final = Parameter(
    "limit",
    integer(limits.PAGE_LIMIT_MIN, limits.PAGE_LIMIT_MAX, default=limits.PAGE_LIMIT_DEFAULT),
    "The maximum number of items to return. A value outside the range is rejected.",
)
CURSOR: Final = Parameter(
    "cursor", STRING, "The `next_cursor` of the previous page. Use the same filters as for that page."
)
QUEUE_FILTER: Final = (
    Parameter("queue", ref("Name"), "The queue's name or ID. An alternative to `queue_id`."),
    Parameter("queue_id", ref("Id")),
)
WAIT_MS: Final = Parameter(
    "wait_ms",
    integer(0, limits.WAIT_MS_MAX),
    "The maximum time to wait for a change before responding (long polling).",
)
IDEMPOTENCY_KEY: Final = Parameter(
    "Idempotency-Key",
    KEY,
    (
        "A key that you choose to identify this request. Store it before you send the request. Orbit keeps it "
        "for 90 days. Quotation marks count as part of the key."
    ),
    required=True,
    location="header",
    example="example-1",
)


@dataclass(frozen=True)
class operation:
    """Decorates a method of an `Endpoint`. The ids in its path are the arguments of the method."""

    operation_id: str
    _: KW_ONLY
    action: Action
    summary: str
    responses: Mapping[int, Returns]
    further_actions: Sequence[Action] = ()
    description: str = ""
    tag: str = ""
    body: type[Message] | None = None
    optional_body: type[Message] | None = None
    body_bytes_max: int = limits.BODY_BYTES_MAX
    body_depth_max: int = limits.JSON_DEPTH_MAX
    parameters: Sequence[Parameter] = ()
    error_statuses: Sequence[int] = ()
    # True if the method's transaction reads the credential again, so that `Endpoint` may check a cached copy of it.
    reads_credential: bool = False
    public: bool = True  # False for a route that only Orbit's SDK uses, which the published document leaves out

    @cached_property
    def actions(self) -> tuple[Action, ...]:
        return (self.action, *self.further_actions)

    @cached_property
    def query_parameters(self) -> dict[str, bool]:
        """Maps the name of each query parameter to whether it may be repeated."""
        return {parameter.name: parameter.repeats for parameter in self.parameters if parameter.location == "query"}

    def __call__(self, handler: Handler) -> Handler:
        path_ids = [name for name in inspect.signature(handler).parameters if name.endswith("_id")]
        if body := self.body or self.optional_body:
            add_components(declared(body), {})
        document = self._document(path_ids)
        handler.orbit_operation = self  # type: ignore[attr-defined]
        return extend_schema(operation=document)(handler)

    def _document(self, path_ids: Sequence[str]) -> Schema:
        in_path = [
            Parameter(name, ref("Name" if name == "queue_id" else "Id"), _PATH_IDS.get(name, ""), True, location="path")
            for name in path_ids
        ]
        responses = self._responses_by_status(path_ids)
        required = " and ".join(f"`{action.value}`" for action in self.actions)
        noun = "actions" if self.further_actions else "action"
        document: Schema = {
            "operationId": self.operation_id,
            "tags": [self.tag or self.action.value.partition(":")[0]],
            "summary": self.summary,
            "description": f"{self.description}\n\nRequires the {noun} {required}.".strip(),
            "security": [{BEARER: []}],
            "parameters": [parameter.document() for parameter in (*in_path, *self.parameters)],
            "responses": {str(status): responses[status] for status in sorted(responses)},
        }
        if not self.public:
            document[_INTERNAL] = True
        if body := self.body or self.optional_body:
            document["requestBody"] = _request_body(body.__name__, is_required=bool(self.body))
        return document

    def _responses_by_status(self, path_ids: Sequence[str]) -> dict[int, Schema]:
        optional_members = {"resolved": _RESOLVED} if "task_id" in path_ids else {}
        responses = {status: returns.document(optional_members) for status, returns in self.responses.items()}
        error_statuses = [*_COMMON_ERROR_STATUSES, *self.error_statuses]
        if path_ids:
            error_statuses.append(404)
        for status in error_statuses:
            responses[status] = _error_response(status)
        return responses


def operation_of(view: type, method: str) -> operation | None:
    name = "get" if method == "HEAD" else method.lower()
    return getattr(getattr(view, name, None), "orbit_operation", None)


def _request_body(name: str, *, is_required: bool) -> Schema:
    document: Schema = {"required": is_required, "content": _content(ref(name), example=EXAMPLES[name])}
    if description := instructions(EXAMPLES[name]):
        document["description"] = description
    return document


def _error_response(status: int) -> Schema:
    document: Schema = {"description": _ERROR_DESCRIPTIONS[status], "content": _content(ref("Failure"))}
    if status in (429, 503):
        document["headers"] = {
            "Retry-After": {"description": "The time to wait before retrying, in whole seconds.", "schema": STRING}
        }
    return document


def _content(schema: Schema, **more: Any) -> Schema:
    return {"application/json": {"schema": schema, **more}}


def add_components(components: Mapping[str, Schema], examples: Mapping[str, dict[str, Any]]) -> None:
    EXAMPLES.update(examples)
    for name, schema in components.items():
        if COMPONENTS.setdefault(name, schema) != schema:
            raise ValueError(f"the component {name} already has a different definition")


def complete(result: Schema, **hook_arguments: Any) -> Schema:
    """Adds the parts that all operations share. It is drf-spectacular's post-processing hook."""
    result["info"]["description"] = (
        "Submit and manage tasks. Orbit returns a receipt only after it has committed the task. Every "
        "response uses the same envelope: `request_id` and either `data` or `error` (`code`, `message`, "
        "`retry_after_ms`, `details`)."
    )
    components = result.setdefault("components", {})
    components["schemas"] = dict(sorted(COMPONENTS.items()))
    components["securitySchemes"] = {
        BEARER: {"type": "http", "scheme": "bearer", "description": "A credential for one namespace."}
    }
    return result


def public_part(document: Schema) -> Schema:
    """Returns the document without the internal operations, and without the schemas that only they use."""
    paths: dict[str, Schema] = {}
    for path, methods in document["paths"].items():
        for method, described_operation in methods.items():
            if _INTERNAL not in described_operation:
                paths.setdefault(path, {})[method] = described_operation
    schemas = document["components"]["schemas"]
    used: set[str] = set()
    found = _references(paths)
    while found:
        used |= found
        found = _references([schemas[name] for name in found]) - used
    components = {**document["components"], "schemas": {name: schemas[name] for name in sorted(used)}}
    return {**document, "paths": paths, "components": components}


def _references(value: object) -> set[str]:
    return set(re.findall(r"#/components/schemas/(\w+)", json.dumps(value)))


def instructions(example: dict[str, Any]) -> str:
    """Returns the sentence that says which values of the example the reader must change, or an empty one."""
    members = set(_member_names(example))
    changes = [f"`{name}` to {value}" for name, value in _REPLACEMENTS.items() if name in members]
    return f"In the example, set {', and '.join(changes)}." if changes else ""


def _member_names(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value
        yield from _member_names(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from _member_names(item)
