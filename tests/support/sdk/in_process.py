"""Connects the SDK's client to the server's views in this process, without a socket."""

from urllib.parse import urlencode

from django.test import Client

from orbit_sdk import OrbitClient
from orbit_sdk.encoding.wire import Response
from tests.tasks_app.api.openapi_conformance import assert_documented


class InProcessTransport:
    def __init__(self, token):
        self.paths = []  # of all requests
        self._client = Client(headers={"Authorization": f"Bearer {token}"})

    def send(self, request, *, timeout):
        self.paths.append(request.path)
        address, body = f"{request.path}?{urlencode(request.query)}", request.body or b""
        answer = self._client.generic(request.method, address, body, "application/json", headers=request.headers)
        assert_documented(request.method, request.path, answer.status_code, answer.content)
        return Response(answer.status_code, {name.lower(): value for name, value in answer.items()}, answer.content)

    def close(self):
        pass


def client_of(tenant):
    """Returns a client of the tenant, and its transport."""
    transport = InProcessTransport(tenant.token)
    return OrbitClient("http://testserver", tenant.token, transport=transport), transport
