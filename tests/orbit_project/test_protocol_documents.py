"""The protocols' documents: open, cacheable, and what the code says."""

import json

import pytest
from django.test import Client

from lifecycle_app.node_protocol.schema import node_asyncapi
from orbit_project.event_protocol import events_asyncapi
from tests.support.json_documents import objects, resolve
from workers_app.protocol.schema import worker_asyncapi, worker_schema

DOCUMENTS = {
    "/v1/worker-schema.json": worker_schema,
    "/v1/worker-asyncapi.json": worker_asyncapi,
    "/v1/node-asyncapi.json": node_asyncapi,
    "/v1/events-asyncapi.json": events_asyncapi,
}


@pytest.mark.parametrize("path", DOCUMENTS)
def test_every_reference_leads_somewhere(path):
    document = DOCUMENTS[path]()
    assert all(resolve(document, one["$ref"]) for one in objects(document) if "$ref" in one)


@pytest.mark.parametrize("path", DOCUMENTS)
def test_documents_are_served_without_a_credential_and_may_be_cached(path):
    answer = Client().get(path)

    assert answer.status_code == 200
    assert "json" in answer["Content-Type"]
    assert json.loads(answer.content) == DOCUMENTS[path]()
    assert Client().get(path, headers={"If-None-Match": answer["ETag"]}).status_code == 304


@pytest.mark.parametrize("path", DOCUMENTS)
def test_documents_can_only_be_read(path):
    answer = Client(enforce_csrf_checks=True).post(path)

    assert (answer.status_code, answer["Allow"]) == (405, "GET, HEAD")
    assert answer.json()["error"]["code"] == "METHOD_NOT_ALLOWED"
