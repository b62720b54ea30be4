"""Request declarations and JSON Schemas of the lifecycle's API."""

from collections.abc import Mapping
from typing import Annotated, Any, Final

from lifecycle_app import limits
from lifecycle_app.evidence import Kind
from lifecycle_app.states import Decision, IntentState
from lifecycle_app.statuses import DisplayStatus
from tasks_app.api.description.openapi import YOUR_ID, Parameter, add_components
from tasks_app.api.description.schema_components.common import (
    Reason,
)
from tasks_app.contract.declarations import (
    Id,
    Message,
    between,
    choice,
    doc,
    printable,
)
from tasks_app.wire.json_schema import (
    BOOLEAN,
    INTEGER,
    STRING,
    Schema,
    array_of,
    described,
    integer,
    one_of,
    open_object,
    ref,
    response_object,
    text,
)

_GID: Final[Schema] = integer(
    limits.GID_MIN, limits.GID_MAX, description="A positive 63-bit integer, unique in the namespace."
)
_STATE: Final[Schema] = one_of(IntentState.values)
_REQUESTER: Final[Schema] = text(
    1, limits.REQUESTER_LENGTH_MAX, description="Printable characters, compared byte for byte."
)

# Each description begins with the kinds of evidence that have the member.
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


class OperationRequest(Message):
    gid: Annotated[int, between(limits.GID_MIN, limits.GID_MAX), doc(_GID["description"])]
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
        gid=_GID,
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
    "Favorite": response_object(gid=_GID, requester=STRING, created_at=ref("Instant")),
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

GID_IN_PATH: Final = Parameter("gid", _GID, "A decimal integer.", required=True, location="path", example=7)
REQUESTER_IN_PATH: Final = Parameter("requester", _REQUESTER, required=True, location="path", example="ana")
STATE: Final = Parameter("state", _STATE, "Can be repeated.", repeats=True)
REQUESTER: Final = Parameter("requester", _REQUESTER, "Return only the operations of this requester.")
