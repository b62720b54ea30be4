"""Requests that schemathesis makes up from the OpenAPI document: none is answered with 500, nor with what the document
does not say. They go over sockets through a real node."""

import os
from collections.abc import Iterator
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, given, seed, settings
from schemathesis import Case, GenerationMode
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from tests.support.api import Api
from tests.support.fixtures import RunningOrbit, make_site
from tests.support.server import ServerProcess
from tests.tasks_app.api.callers import plan_definition
from tests.tasks_app.api.openapi_conformance import document

pytestmark = [pytest.mark.slow, pytest.mark.processes]
TAGS = {"tasks", "events", "queues", "dead letters", "plans"}
CHECKS = [not_a_server_error, status_code_conformance, content_type_conformance, response_schema_conformance]
EXAMPLES = 200 if os.environ.get("ORBIT_TEST_LONG") else 12
WAIT_MS_MAX = 50  # a node holds an answer back for as long as the request says
OPERATIONS = [result.ok() for result in schemathesis.openapi.from_dict(document()).get_all_operations()]


@pytest.fixture(scope="module")
def node() -> Iterator[RunningOrbit]:
    """A node of its own, so that its database can be checked after all those requests."""
    with make_site() as site, ServerProcess(site.database_url) as server:
        yield (running := RunningOrbit(site, server))
        running.command("orbit_check")


def cases() -> Iterator[Any]:
    for operation in (one for one in OPERATIONS if TAGS & set(one.tags)):
        yield pytest.param(operation, GenerationMode.POSITIVE, id=f"{operation.label}, valid")
        if operation.query or operation.body:  # else only the id in its path can be wrong, as in the others
            yield pytest.param(operation, GenerationMode.NEGATIVE, id=f"{operation.label}, invalid")


@pytest.mark.parametrize(("operation", "mode"), list(cases()))
def test_no_request_is_answered_with_500_or_with_what_is_not_documented(
    operation: Any, mode: GenerationMode, node: RunningOrbit
):
    with Api(node.url, node.aged.token) as api:
        queue_id = api.make_queue()["queue_id"]
        plan = api.post("/v1/plans", {"name": queue_id, "definition": plan_definition(queue_id)}).data["plan"]
        task = api.submit(queue_id).data["task"]
    known = {"task_id": task["task_id"], "queue_id": queue_id, "plan_id": plan["plan_id"]}

    @seed(1)
    @settings(max_examples=EXAMPLES, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(operation.as_strategy(generation_mode=mode))
    def send(case: Case) -> None:
        if mode is GenerationMode.POSITIVE:  # made-up ids lead nowhere
            for name in known.keys() & (case.path_parameters or {}).keys():
                case.path_parameters[name] = known[name]
        wait_ms = (case.query or {}).get("wait_ms")
        if isinstance(wait_ms, int) and wait_ms > WAIT_MS_MAX:
            case.query["wait_ms"] = WAIT_MS_MAX
        case.call_and_validate(node.url, headers={"Authorization": f"Bearer {node.aged.token}"}, checks=CHECKS)

    send()
