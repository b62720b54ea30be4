"""Views and schemas of `/v1/operations`: create, list, read, delete and reconcile operations."""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

from django.http import HttpResponse
from rest_framework.request import Request

from lifecycle_app import limits
from lifecycle_app.domain import deletion, operations, reconciliation
from lifecycle_app.domain.creation import Generation
from lifecycle_app.domain.reconciliation import Verdict
from lifecycle_app.evidence import Kind
from lifecycle_app.maintenance import current_owner
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import TEXTS, Decision, DisplayStatus, IntentState
from lifecycle_app.upstream import configured_upstream
from tasks_app.api.description.openapi import CURSOR, LIMIT, YOUR_ID, Parameter, Returns, add_components, operation
from tasks_app.api.description.schema_components import (
    Empty,
    Reason,
)
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses.envelope import RawJson
from tasks_app.contract.declarations import (
    Id,
    Message,
    between,
    choice,
    doc,
    printable,
    printable_fault,
)
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.errors import InvalidArgument, NotFound
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action
from tasks_app.wire.json_schema import (
    BOOLEAN,
    INTEGER,
    STRING,
    Schema,
    array_of,
    described,
    integer,
    nullable,
    one_of,
    open_object,
    page,
    ref,
    response_object,
    text,
)

_GID_SCHEMA: Final[Schema] = integer(
    limits.GID_MIN, limits.GID_MAX, description="A positive 63-bit integer, unique in the namespace."
)
_STATE: Final[Schema] = one_of(IntentState.values)
_REQUESTER: Final[Schema] = text(
    1, limits.REQUESTER_LENGTH_MAX, description="Printable characters, compared byte for byte."
)

_EVIDENCE: Final[Schema] = open_object(
    required={"kind": one_of([kind.value for kind in Kind]), "at": ref("Instant")},
    optional={
        "request": described(STRING, "SUBMIT, LOOKUP: the method and path of the call to the upstream."),
        "status": described(INTEGER, "SUBMIT, LOOKUP: the HTTP status. REPORT: the storage node's status code."),
        "answer": described(STRING, "SUBMIT, LOOKUP: an excerpt of the response body."),
        "fault": described(STRING, "SUBMIT, LOOKUP: why the call got no complete response."),
        "elapsed_ms": described(INTEGER, "SUBMIT, LOOKUP: how long the call took."),
        "result": described(STRING, "SUBMIT: how Orbit interpreted the upstream's response."),
        "found": described(BOOLEAN, "LOOKUP: whether the upstream has an operation for the gid."),
        "known_generation": described(STRING, "LOOKUP: the operation id that the upstream returned."),
        "owner": described(STRING, "RECOVERED: the Orbit node that did not record the outcome of its call."),
        "recovered_by": described(STRING, "RECOVERED: the Orbit node that marked the operation as UNKNOWN."),
        "storage_node": described(STRING, "REPORT, NODE_ERROR: the name of the storage node."),
        "error": described(STRING, "REPORT, NODE_ERROR: the error that the storage node reported."),
        "revision": described(INTEGER, "REPORT: the report's revision."),
        "progress": described(integer(0, 100), "REPORT: the reported progress, in percent."),
        "names_operation": described(BOOLEAN, "REPORT: false if the report had no operation id. Otherwise omitted."),
    },
)

_OPERATION: Final = response_object(operation=ref("Operation"))
_GID: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)


class OperationRequest(Message):
    gid: Annotated[int, between(limits.GID_MIN, limits.GID_MAX), doc(_GID_SCHEMA["description"])]
    name: Annotated[str, printable(limits.NAME_LENGTH_MAX)]
    requester: Annotated[str, printable(limits.REQUESTER_LENGTH_MAX), doc(_REQUESTER["description"])]


class OperationReconcileRequest(Message):
    """An operator's decision. It is refused unless `operation_id` and `state` are still the current values."""

    operation_id: Id
    state: Annotated[str, choice(IntentState.values)]
    decision: Annotated[str, choice(Decision.values)]
    reason: Reason


COMPONENTS: Final[Mapping[str, Schema]] = {
    # `state` is Orbit's record of the submission, and `status` is what users see.
    "Operation": response_object(
        [
            *("name", "requester", "operation_id", "delete_operation_id", "status", "status_text", "progress"),
            *("storage_node", "submitted_at", "evidence", "contents_hidden"),
        ],
        gid=_GID_SCHEMA,
        name=STRING,
        requester=STRING,
        operation_id=ref("Id"),
        delete_operation_id=ref("Id"),
        state=_STATE,
        status=one_of([status.value for status in DisplayStatus]),
        status_text=response_object(zh=STRING, en=STRING),
        progress=integer(0, 100),
        storage_node=STRING,
        last_revision=integer(0),
        legacy=BOOLEAN,
        created_at=ref("Instant"),
        updated_at=ref("Instant"),
        submitted_at=ref("Instant"),
        evidence=array_of(_EVIDENCE),
        contents_hidden=described(
            BOOLEAN, "`name`, `requester` and `evidence` are omitted if the credential lacks `operations:read`."
        ),
    ),
    "Favorite": response_object(gid=_GID_SCHEMA, requester=STRING, created_at=ref("Instant")),
    "Lookup": response_object(
        ["operation_id", "request", "status", "answer", "elapsed_ms", "contents_hidden"],
        found=BOOLEAN,
        operation_id={
            **ref("Id"),
            "description": "The operation id that the upstream has for this gid, if its response names one.",
        },
        request=STRING,
        status=INTEGER,
        answer=STRING,
        elapsed_ms=INTEGER,
        contents_hidden=described(
            BOOLEAN,
            "`request`, `status`, `answer` and `elapsed_ms` are omitted if the credential lacks `operations:read`.",
        ),
    ),
}
_EXAMPLES: Final[Mapping[str, dict[str, Any]]] = {
    "OperationRequest": {"gid": 7, "name": "Holiday photos", "requester": "ana"},
    "OperationReconcileRequest": {
        "operation_id": YOUR_ID,
        "state": "UNKNOWN",
        "decision": "SUBMITTED",
        "reason": "The upstream lists the download.",
    },
}
add_components(COMPONENTS, _EXAMPLES)

GID_IN_PATH: Final = Parameter("gid", _GID_SCHEMA, "A decimal integer.", required=True, location="path", example=7)
REQUESTER_IN_PATH: Final = Parameter("requester", _REQUESTER, required=True, location="path", example="ana")
STATE: Final = Parameter("state", _STATE, "Can be repeated.", repeats=True)
REQUESTER: Final = Parameter("requester", _REQUESTER, "Return only the operations of this requester.")


class _OperationChange(Endpoint):
    """An endpoint with a method that responds with an operation but needs only `operations:write`."""

    def shown(self, intent: OperationIntent) -> dict[str, Any]:
        return self.readable(_document(intent), contents=("name", "requester", "evidence"))

    # Omits the members named in `contents`, unless the caller may read operations.
    def readable(self, document: dict[str, Any], *, contents: Collection[str]) -> dict[str, Any]:
        if self.principal.may(Action.OPERATIONS_READ):
            return document
        return {name: value for name, value in document.items() if name not in contents} | {"contents_hidden": True}


class Operations(_OperationChange):
    @operation(
        "create_operation",
        action=Action.OPERATIONS_WRITE,
        summary="Submit a gid to the upstream at most once",
        description=(
            "Returns 201 if the upstream accepted the submission. Returns 202 if the outcome is unknown: an "
            "operator must reconcile it, and repeating the request does not call the upstream again. Returns 409 "
            "ALREADY_EXISTS, with the current state, if the gid already has an active generation. Returns 502 if "
            "the prepare call failed or the upstream rejected the submission; no operation is kept."
        ),
        body=OperationRequest,
        responses={
            201: Returns(_OPERATION, "Submitted.", {"Location": "The operation."}),
            202: Returns(_OPERATION, "The outcome of the submission is unknown.", {"Location": "The operation."}),
        },
        error_statuses=[409, 502],
    )
    def post(self, request: Request) -> HttpResponse:
        body = self.body(OperationRequest)
        gid, name, requester = body.gid, body.name, body.requester
        generation = Generation(self.principal.namespace_id, gid, name, requester, current_owner(), self.actor)
        is_submitted = generation.create(configured_upstream()) is IntentState.SUBMITTED
        try:
            intent = operations.get(self.principal.namespace_id, gid)
        except UNAVAILABLE_ERRORS:
            if is_submitted:
                raise
            # The upstream may have the submission, so the caller must be told UNKNOWN rather than "try again".
            intent = generation.as_unknown()
        headers = {"Location": f"/v1/operations/{gid}"}
        return self.respond({"operation": self.shown(intent)}, status=201 if is_submitted else 202, headers=headers)

    @operation(
        "list_operations",
        action=Action.OPERATIONS_READ,
        summary="List operations, newest first",
        parameters=[STATE, REQUESTER, LIMIT, CURSOR],
        responses={200: Returns(page(ref("Operation")), "A page of operations, without evidence.")},
    )
    def get(self, request: Request) -> HttpResponse:
        states = self.query.choices("state", IntentState.values)
        requester = self.query.text("requester")
        if requester is not None:
            _require_printable("requester", requester, limits.REQUESTER_LENGTH_MAX)
        namespace_id = self.principal.namespace_id
        return self.respond_with_page(
            ["operations", namespace_id, states, requester],
            lambda limit, behind: operations.page(namespace_id, states, requester, limit=limit, behind=behind),
            lambda intent: _document(intent, with_evidence=False),
        )


class Operation(_OperationChange):
    @operation(
        "get_operation",
        action=Action.OPERATIONS_READ,
        summary="Get an operation and its evidence",
        description=(
            "For a deleted operation, the response includes the state but omits the operation's other details."
        ),
        parameters=[GID_IN_PATH],
        responses={200: Returns(_OPERATION, "The current operation.")},
        error_statuses=[404],
    )
    def get(self, request: Request, gid: str) -> HttpResponse:
        return self.respond({"operation": _document(operations.get(self.principal.namespace_id, _gid_of(gid)))})

    @operation(
        "delete_operation",
        action=Action.OPERATIONS_WRITE,
        summary="Ask the storage node to delete the files",
        description=(
            "The operation is kept until the node confirms the deletion. Repeating the request uses the same "
            "delete ID and, after a failure, makes the node try again."
        ),
        parameters=[GID_IN_PATH],
        responses={202: Returns(_OPERATION, "The delete request is committed and will be sent to the storage node.")},
        error_statuses=[404, 409],
    )
    def delete(self, request: Request, gid: str) -> HttpResponse:
        namespace_id, parsed_gid = self.principal.namespace_id, _gid_of(gid)
        deletion.request_delete(namespace_id, parsed_gid, actor=self.actor)
        return self.respond({"operation": self.shown(operations.get(namespace_id, parsed_gid))}, status=202)


class OperationReconcile(_OperationChange):
    @operation(
        "reconcile_operation",
        action=Action.OPERATIONS_WRITE,
        summary="Reconcile an operation manually",
        description=(
            "For an UNKNOWN operation, choose SUBMITTED, NOT_SUBMITTED or LOOKUP. LOOKUP queries the upstream "
            "and changes nothing. For a DELETE_PENDING operation, choose DELETED. For a SUBMITTED operation, "
            "choose REASSIGN to move it to another storage node. Send the `operation_id` and `state` that you "
            "last read; if either has changed, the response is 409 REVISION_CONFLICT. `operation` is null if the "
            "operation no longer exists."
        ),
        parameters=[GID_IN_PATH],
        body=OperationReconcileRequest,
        responses={
            200: Returns(
                response_object(["lookup"], operation=nullable(ref("Operation")), lookup=ref("Lookup")),
                "The operation after the decision. For LOOKUP, also the result of the lookup.",
            )
        },
        error_statuses=[404, 409, 502],
    )
    def post(self, request: Request, gid: str) -> HttpResponse:
        namespace_id, parsed_gid = self.principal.namespace_id, _gid_of(gid)
        body = self.body(OperationReconcileRequest)
        state, decision = IntentState(body.state), Decision(body.decision)
        verdict = Verdict(namespace_id, parsed_gid, body.operation_id, state, decision, body.reason)
        looked_up = reconciliation.reconcile(verdict, upstream=configured_upstream(), actor=self.actor)
        data: dict[str, Any] = {"operation": None}  # The decision NOT_SUBMITTED may have removed the operation.
        with suppress(NotFound):
            data["operation"] = self.shown(operations.get(namespace_id, parsed_gid))
        if looked_up is not None:
            operation_id_member = {} if looked_up.operation_id is None else {"operation_id": looked_up.operation_id}
            lookup = {"found": looked_up.found, **operation_id_member, **looked_up.evidence}
            data["lookup"] = self.readable(lookup, contents=looked_up.evidence.keys())
        return self.respond(data)


class OperationFavorite(Endpoint):
    @operation(
        "add_favorite",
        action=Action.OPERATIONS_WRITE,
        summary="Mark a gid as a requester's favourite",
        description="This request is idempotent. Favourites are removed when the files are deleted.",
        parameters=[GID_IN_PATH, REQUESTER_IN_PATH],
        optional_body=Empty,
        responses={
            200: Returns(response_object(favorite=ref("Favorite")), "The gid was already a favourite."),
            201: Returns(response_object(favorite=ref("Favorite")), "The gid is now a favourite."),
        },
        error_statuses=[404],
    )
    def post(self, request: Request, gid: str, requester: str) -> HttpResponse:
        self.body(Empty)
        parsed_gid = _gid_of(gid)
        _require_printable("requester", requester, limits.REQUESTER_LENGTH_MAX)
        favorite, is_new = operations.add_favorite(self.principal.namespace_id, parsed_gid, requester)
        document = {"gid": parsed_gid, "requester": requester, "created_at": format_rfc3339(favorite.created_at)}
        return self.respond({"favorite": document}, status=201 if is_new else 200)

    @operation(
        "remove_favorite",
        action=Action.OPERATIONS_WRITE,
        summary="Remove a favourite",
        description="This request is idempotent.",
        parameters=[GID_IN_PATH, REQUESTER_IN_PATH],
        responses={200: Returns(response_object(favorite=nullable(ref("Favorite"))), "Removed. `favorite` is null.")},
    )
    def delete(self, request: Request, gid: str, requester: str) -> HttpResponse:
        parsed_gid = _gid_of(gid)
        _require_printable("requester", requester, limits.REQUESTER_LENGTH_MAX)
        operations.remove_favorite(self.principal.namespace_id, parsed_gid, requester)
        return self.respond({"favorite": None})


def _document(intent: OperationIntent, *, with_evidence: bool = True) -> dict[str, Any]:
    """Returns the JSON form of an operation, without the members that have no value.

    A tombstone has no row, and the unsaved intent of an imported download has an empty operation id.
    """
    row = intent.task
    members = {
        "gid": intent.gid,
        "name": row and row.name,
        "requester": row and row.requester,
        "operation_id": intent.operation_id or None,
        "delete_operation_id": intent.delete_operation_id,
        "state": intent.state,
        "status": row and row.status,
        "status_text": row and TEXTS[row.status],
        "progress": row and row.progress,
        "storage_node": row and row.storage_node and row.storage_node.name,
        "last_revision": intent.last_revision,
        "legacy": intent.legacy,
        "created_at": format_rfc3339(intent.created_at),
        "updated_at": format_rfc3339(max(intent.updated_at, (row or intent).updated_at)),
        "submitted_at": intent.submitted_at and format_rfc3339(intent.submitted_at),
        "evidence": RawJson(intent.evidence) if with_evidence and intent.evidence is not None else None,
    }
    return {name: value for name, value in members.items() if value is not None}


def _require_printable(field: str, text: str, length_max: int) -> None:
    fault = printable_fault(text, length_max=length_max)
    if fault is not None:
        raise InvalidArgument.field(field, fault, limit=length_max)


def _gid_of(text: str) -> int:
    if _GID.fullmatch(text) is None or int(text) > limits.GID_MAX:
        raise InvalidArgument.field("gid", "must be a positive 63-bit integer in plain decimal")
    return int(text)
