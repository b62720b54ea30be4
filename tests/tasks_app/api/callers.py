"""A caller of the API within this process: Django's whole stack without a socket."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from django.test import Client

from tasks_app.databases.transactions import run_transaction
from tasks_app.domain.audit import SYSTEM
from tasks_app.domain.tenants.credentials import issue_credential
from tasks_app.states import Action
from tests.support.api import Answer, Verbs
from tests.tasks_app.api.openapi_conformance import assert_documented
from tests.tasks_app.factories import Tenant

ABSENT = "0" * 32  # an id that was never issued
_keys = itertools.count(1)


def task_body(queue: str, **members: Any) -> dict[str, Any]:
    """A submit that is valid as it stands, for the handler that `factories` works with."""
    usual = {"queue_id": queue, "handler": "h", "handler_version": "1", "payload_version": "1", "payload": {"n": 1}}
    return usual | members


def plan_definition(queue: str, *, task: dict[str, Any] | None = None, **members: Any) -> dict[str, Any]:
    """The definition of a plan that is valid as it stands: every hour the task of `task_body`."""
    usual = {"schedule": {"interval_ms": 3_600_000}, "misfire": "SKIP", "overlap": "ALLOW"}
    return usual | {"task": task_body(queue, **(task or {}))} | members


@dataclass
class Caller(Verbs):
    """`token` None sends no credential."""

    token: str | None
    tenant: Tenant | None = None
    client: Client = field(default_factory=lambda: Client(raise_request_exception=False))

    @classmethod
    def of(
        cls, tenant: Tenant, *, actions: Iterable[str] = Action.values, queue_ids: list[str] | None = None
    ) -> Caller:
        """A caller with a new credential of the tenant."""
        rights = {"namespace_id": tenant.namespace_id, "actions": actions, "queue_ids": queue_ids}
        issued = run_transaction(lambda tx: issue_credential(tx, **rights, actor=SYSTEM))
        return cls(issued.token, tenant)

    def call(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        content: bytes | str | None = None,
        content_type: str | None = "application/json",
        key: str | None = None,
        **environ: Any,
    ) -> Answer:
        """One request; `body` is sent as JSON, `content` as it stands. `environ` are WSGI variables."""
        if body is not None:
            content = json.dumps(body)
        if self.token is not None:
            environ.setdefault("HTTP_AUTHORIZATION", f"Bearer {self.token}")
        if key is not None:
            environ["HTTP_IDEMPOTENCY_KEY"] = key
        if content is not None and content_type is not None:
            environ["CONTENT_TYPE"] = content_type
        response = self.client.generic(method, path, content or b"", content_type=content_type or "", **environ)
        assert_documented(method, response.request["PATH_INFO"], response.status_code, response.content)
        return Answer(response.status_code, response.headers, response.content)

    def task_body(self, **members: Any) -> dict[str, Any]:
        return task_body(self.tenant.queue_id, **members)

    def submit(self, *, key: str | None = None, **members: Any) -> Answer:
        return self.post("/v1/tasks", self.task_body(**members), key=key or f"k-{next(_keys)}")

    def submitted(self, **members: Any) -> dict[str, Any]:
        """The task of a submit that was accepted."""
        return dict(self.submit(**members).expect(201).data["task"])

    def plan_definition(self, **members: Any) -> dict[str, Any]:
        return plan_definition(self.tenant.queue_id, **members)

    def planned(self, name: str = "nightly", **members: Any) -> dict[str, Any]:
        """A plan that was made; `members` are those of its definition."""
        body = {"name": name, "definition": self.plan_definition(**members)}
        return dict(self.post("/v1/plans", body).expect(201).data["plan"])

    def items(self, path: str) -> list[dict[str, Any]]:
        return list(self.get(path).expect(200).data["items"])

    def pages(self, path: str) -> Iterator[dict[str, Any]]:
        """The `data` of each page of a list, asked for when it is needed; `path` has a query."""
        yield (data := self.get(path).expect(200).data)
        while data["next_cursor"] is not None:
            yield (data := self.get(f"{path}&cursor={data['next_cursor']}").expect(200).data)

    def plan(self, plan_id: str) -> dict[str, Any]:
        return dict(self.get(f"/v1/plans/{plan_id}").expect(200).data["plan"])
