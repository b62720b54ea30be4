"""The client's methods for the lifecycle app's operation intents.

An *operation intent* records a request to an upstream system, and `gid` is the caller's number for it.
"""

from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from orbit_sdk.client import answers
from orbit_sdk.client.answers import OK_OR_CREATED, one, page
from orbit_sdk.client.blocking_base import BlockingBase
from orbit_sdk.encoding.wire import Answer, Call, Request, check_id, get, post, query_of
from orbit_sdk.errors import InvalidRequest
from orbit_sdk.models.operations import Operation, Reconciliation
from orbit_sdk.states import OperationDecision, OperationState


class OperationMethods(BlockingBase):
    def create_operation(self, gid: int, name: str, requester: str) -> Operation:
        """Register an intent and submit it upstream once. If `state` is UNKNOWN, it may have taken effect."""
        document = {"gid": _checked_gid(gid), "name": name, "requester": requester}
        return self.call(post("/v1/operations", document, one(Operation, "operation", gid=gid), (201, 202)))

    def list_operations(
        self, *, state: OperationState | str | None = None, requester: str | None = None, page_size: int | None = None
    ) -> Iterator[Operation]:
        """Iterate over the matching operations."""
        query = query_of(state=state, requester=requester)
        return self._items(page("/v1/operations", Operation, page_size, query=query))

    def get_operation(self, gid: int) -> Operation:
        """Fetch an operation."""
        return self.call(get(_operation_path(gid), one(Operation, "operation", gid=gid)))

    def delete_operation(self, gid: int) -> Operation:
        """Request deletion from the storage node. The row is removed after the node confirms. Safe to retry."""
        return self.call(Call(Request("DELETE", _operation_path(gid)), one(Operation, "operation", gid=gid), (202,)))

    def add_favorite(self, gid: int, requester: str) -> None:
        """Mark an operation as a favorite of `requester`. The mark has no other effect."""
        return self.call(post(_favorite_path(gid, requester), {}, answers.any_object, OK_OR_CREATED))

    def remove_favorite(self, gid: int, requester: str) -> None:
        """Remove the mark that `add_favorite` set."""
        return self.call(Call(Request("DELETE", _favorite_path(gid, requester)), answers.any_object, OK_OR_CREATED))

    def reconcile_operation(
        self, gid: int, operation_id: str, state: OperationState | str, decision: OperationDecision | str, reason: str
    ) -> Reconciliation:
        """Resolve an operation intent, provided that its `operation_id` and `state` still match.

        Raises RevisionConflict if either has changed.
        """
        check_id(operation_id, place="operation_id")
        document = {"operation_id": operation_id, "state": state, "decision": decision, "reason": reason}

        def verify(answer: Answer) -> Reconciliation:
            operation = None  # A released intent no longer exists.
            if answer.member("operation", Operation | None) is not None:
                operation = one(Operation, "operation", gid=gid)(answer)
            return Reconciliation(operation=operation, lookup=answer.member("lookup", Any))

        return self.call(post(_operation_path(gid, ":reconcile"), document, verify))


def _checked_gid(gid: int) -> int:
    if type(gid) is not int or not 0 < gid < 2**63:
        raise InvalidRequest("gid", "must be an integer from 1 to 2^63 - 1")
    return gid


def _operation_path(gid: int, suffix: str = "") -> str:
    return f"/v1/operations/{_checked_gid(gid)}{suffix}"


def _favorite_path(gid: int, requester: str) -> str:
    # HTTP clients and proxies resolve these segments, so removing the favorite of ".." would delete the operation.
    if not {".", ".."}.isdisjoint(requester.split("/")):
        raise InvalidRequest("requester", 'must not be "." or "..", or contain either between slashes')
    return _operation_path(gid, f"/favorites/{quote(requester, safe='')}")
