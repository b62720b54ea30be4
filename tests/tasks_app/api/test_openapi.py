"""The OpenAPI document says what the views do."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from drf_spectacular.validation import validate_schema
from jsonschema import Draft202012Validator

from tasks_app.api.views import docs_views
from tasks_app.domain.tenants.queues import QUEUE_SETTINGS
from tests.support.in_turn import in_turn
from tests.tasks_app.api.openapi_conformance import document
from tests.tasks_app.api.routes import operations
from workers_app.protocol.schema import worker_schema

OPERATIONS = [
    (path, method, operation) for path, methods in document()["paths"].items() for method, operation in methods.items()
]
every_operation = in_turn(("path", "method", "operation"), OPERATIONS)


def test_the_document_is_openapi_3_1_and_valid():
    assert document()["openapi"].startswith("3.1")
    validate_schema(document())


def test_every_shape_is_a_valid_json_schema_and_every_reference_leads_somewhere():
    shapes = document()["components"]["schemas"]
    for name, schema in shapes.items():
        Draft202012Validator.check_schema(schema)
        assert re.fullmatch("[A-Z][A-Za-z]+", name)
    references = set(re.findall(r"#/components/schemas/(\w+)", str(document())))
    assert references <= set(shapes)


def test_generated_types_begin_with_tasks_and_hide_no_type_of_the_language():
    assert (next(iter(document()["paths"])), document()["servers"][0]["url"]) == ("/v1/tasks", "/")
    messages = {name.title().replace("_", "") for name in worker_schema()["$defs"]}
    assert not {"Error", "Event", "Object", "Request", "Response"} & {*document()["components"]["schemas"], *messages}


def class_names(name: str, schema: Any) -> Iterator[str]:
    """Client generators name an inline object or enum after the path that leads to it."""
    if schema.get("type") == "object" or "enum" in schema:
        yield name
    for member, inner in schema.get("properties", {}).items():
        yield from class_names(name + member.title().replace("_", ""), inner)
    for number, inner in enumerate([*schema.get("anyOf", ()), *schema.get("oneOf", ())]):
        yield from class_names(f"{name}Type{number}", inner)
    if "items" in schema:
        yield from class_names(f"{name}Item", schema["items"])


def test_no_two_generated_classes_get_the_same_name():
    shapes = document()["components"]["schemas"]
    names = Counter(one for name, schema in shapes.items() for one in class_names(name, schema))
    assert [name for name, count in names.items() if count > 1] == []


def test_every_method_of_every_endpoint_is_in_the_document():
    served = {(re.sub(r"<\w+:(\w+)>", r"{\1}", f"/{route}"), method.lower()) for method, route, _ in operations("")}
    assert served <= {(path, method) for path, method, _ in OPERATIONS}


def test_the_published_document_leaves_out_what_only_the_sdk_uses():
    published = json.loads(docs_views.openapi_document())
    assert "/v1/tasks:due" in document()["paths"].keys() - published["paths"].keys()
    assert set(re.findall(r"#/components/schemas/(\w+)", str(published))) == set(published["components"]["schemas"])
    validate_schema(published)


def test_no_schema_has_a_form_that_client_generators_get_wrong():
    def check(schema: dict[str, Any]) -> dict[str, Any]:
        assert not {"$ref", "properties"} <= schema.keys(), schema  # Its generated type would be empty.
        members = schema.get("properties", {}).values()
        assert not any(member.get("type") == "null" for member in members), schema  # TypeScript would import `Null`.
        return schema

    json.loads(json.dumps(document()), object_hook=check)


def test_operation_ids_are_unique_words_without_a_colon():
    names = [operation["operationId"] for _, _, operation in OPERATIONS]
    assert len(set(names)) == len(names)
    assert all(re.fullmatch("[a-z]+(_[a-z]+)*", name) for name in names)


@every_operation
def test_an_operation_lists_every_status_that_any_request_may_meet(path: str, method: str, operation: Any):
    statuses = set(operation["responses"])
    assert {"400", "401", "403", "408", "413", "415", "429", "500", "503"} <= statuses
    assert any(status.startswith("2") for status in statuses)
    if "_id}" in path:
        assert "404" in statuses
    assert "Retry-After" in operation["responses"]["503"]["headers"]
    assert operation["security"] == [{"bearer": []}]


@every_operation
def test_the_ids_of_a_path_are_its_parameters(path: str, method: str, operation: Any):
    named = [parameter["name"] for parameter in operation["parameters"] if parameter["in"] == "path"]
    assert named == re.findall(r"\{(\w+)\}", path)


def test_the_shape_of_a_request_has_the_members_that_are_read():
    shapes = document()["components"]["schemas"]
    assert shapes["TaskRequest"]["required"] == ["handler", "handler_version", "payload_version", "payload"]
    assert set(shapes["QueueRequest"]["properties"]) == {"name", *QUEUE_SETTINGS}
    assert set(shapes["QueueChange"]["properties"]) == {"revision", *QUEUE_SETTINGS}
    for name in ("TaskRequest", "Retry", "BatchRequest", "QueueRequest", "QueueChange", "CancelRequest"):
        assert shapes[name]["additionalProperties"] is False


def test_concurrent_first_requests_generate_the_document_once(monkeypatch):
    calls, real = [], docs_views.SchemaGenerator
    monkeypatch.setattr(docs_views, "SchemaGenerator", lambda: calls.append(1) or real())
    docs_views._public_document.cache_clear()

    with ThreadPoolExecutor(8) as pool:
        documents = set(pool.map(lambda _: docs_views.openapi_document(), range(8)))

    assert (len(documents), len(calls)) == (1, 1)
