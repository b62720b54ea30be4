"""Views of `/v1/operations`: create, list, read, delete and reconcile operations."""

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from django.http import HttpResponse
from rest_framework.request import Request

from lifecycle_app import limits
from lifecycle_app.api.schemas import (
    GID_IN_PATH,
    REQUESTER,
    REQUESTER_IN_PATH,
    STATE,
    OperationReconcileRequest,
    OperationRequest,
)
from lifecycle_app.domain import deletion, operations, reconciliation
from lifecycle_app.domain.creation import Generation
from lifecycle_app.domain.reconciliation import Verdict
from lifecycle_app.maintenance import current_owner
from lifecycle_app.models import OperationIntent
from lifecycle_app.states import Decision, IntentState
from lifecycle_app.statuses import TEXTS
from lifecycle_app.upstream import configured_upstream
from tasks_app.api.description.openapi import CURSOR, LIMIT, Returns, operation
from tasks_app.api.description.schema_components.common import Empty
from tasks_app.api.endpoints import Endpoint
from tasks_app.api.responses.envelope import RawJson
from tasks_app.contract.declarations import printable_fault
from tasks_app.databases.transactions import UNAVAILABLE_ERRORS
from tasks_app.errors import InvalidArgument, NotFound
from tasks_app.instants import format_rfc3339
from tasks_app.states import Action
from tasks_app.wire.json_schema import nullable, page, ref, response_object

_OPERATION: Final = response_object(operation=ref("Operation"))
_GID: Final = re.compile(r"[1-9][0-9]{0,18}", re.ASCII)


class _OperationChange(Endpoint):
    """An endpoint with a method that responds with an operation but needs only `operations:write`."""

    def shown(self, intent: OperationIntent) -> dict[str, Any]:
        return self.readable(_document(intent), contents=("name", "requester", "evidence"))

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
    """A tombstone has no row, and the unsaved intent of an imported download has an empty operation id."""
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
