"""Sends a request for the admin site to the first server that accepts it, or explains why none does."""

import ssl
import time
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from urllib.parse import quote

import httpx2
from django.core.exceptions import BadRequest
from django.utils.translation import gettext as _

from orbit_sdk.client.transport import proxy_for
from orbit_sdk.contract.logins import ACCEPTED, HEADER, RESULT_HEADER, Login, Refusal, Request, sign
from orbit_sdk.contract.version import USER_AGENT
from orbit_sdk.contrib.django.server.connection import find_credentials
from orbit_sdk.contrib.django.server.discovery import node_urls
from orbit_sdk.contrib.django.server.login_keys import login_keys
from orbit_sdk.contrib.django.server.options import node_options
from orbit_sdk.contrib.django.sharing.destinations import main_backend, orbit_backends
from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import ConfigError, ConnectionLost

CONNECT_SECONDS = 3.0
RESPONSE_SECONDS = 25.0  # for all servers together; gunicorn ends a worker after 30 seconds
BODY_BYTES_MAX = 32 * 1024 * 1024  # except for downloads, which are streamed


@dataclass(frozen=True)
class Reply:
    response: httpx2.Response
    body: bytes | None  # None for a download, which the receiver must read and close


class Unavailable(Exception):
    """No server gave a usable answer. `reason` is translated. With `may_have_run`, a server may have acted."""

    def __init__(self, reason: str, detail: str, *, may_have_run: bool = False, status: int = 503) -> None:
        super().__init__(detail)
        self.reason = reason
        self.detail = detail
        self.may_have_run = may_have_run
        self.status = status


def send(alias: str | None, login: Login, request: Request, headers: dict[str, str]) -> Reply:
    """After a failure, the next server is tried, unless that could repeat a change."""
    nodes, keys = _nodes_and_keys(alias)
    headers = {**headers, "Accept-Encoding": "identity", "User-Agent": USER_AGENT, HEADER: sign(login, request, keys)}
    deadline = time.monotonic() + RESPONSE_SECONDS
    failures = []
    for node in nodes:
        try:
            return _send_to(node, request, headers, deadline)
        except Unavailable as error:
            if error.may_have_run and request.method == "POST":
                reason = _("The node did not confirm your change. Check whether it was made before you try again.")
                raise Unavailable(reason, error.detail) from error
            failures.append(error)
        if time.monotonic() >= deadline:
            break
    raise failures[0]  # the error of the preferred server


def _nodes_and_keys(alias: str | None) -> tuple[list[Credentials], list[str]]:
    backend = main_backend() if alias is None else orbit_backends().get(alias)
    try:
        if alias is not None and backend is None:
            raise ConfigError(f"the URLconf names the backend {alias!r}, which is not an OrbitBackend in TASKS")
        options = {} if backend is None else backend.options
        node = node_options(options)
        nodes = [find_credentials(options)] if node is None else [node.credentials(url) for url in node_urls(node)]
        return nodes, login_keys(options)
    except ConfigError as error:
        raise Unavailable(_("The project's connection to Orbit is not set up."), str(error)) from error
    except ConnectionLost as error:
        raise Unavailable(_("No node can be reached."), str(error)) from error


def _send_to(node: Credentials, request: Request, headers: dict[str, str], deadline: float) -> Reply:
    try:
        url = httpx2.URL(node.url + quote(request.path) + (f"?{request.query}" if request.query else ""))
    except httpx2.InvalidURL as error:
        raise BadRequest(str(error)) from None
    address = f"{url.scheme}://{url.netloc.decode()}"  # without user and password
    proxy = proxy_for(node.url) if node.use_proxy else None
    if proxy:
        address += " (through the environment's proxy; see NO_PROXY)"
    timeout = httpx2.Timeout(max(deadline - time.monotonic(), CONNECT_SECONDS), connect=CONNECT_SECONDS)
    outgoing = httpx2.Request(
        request.method, url, headers=headers, content=request.body, extensions={"timeout": timeout.as_dict()}
    )
    # No connection is kept alive. A forked process could inherit an idle one, and the server could close it just as a
    # POST is sent, whose outcome would then be unknown.
    transport = httpx2.HTTPTransport(
        proxy=proxy,
        verify=_tls_context(url.scheme),
        limits=httpx2.Limits(max_keepalive_connections=0),
    )
    try:
        return _receive(transport.handle_request(outgoing), request, address, deadline)
    except (httpx2.ConnectError, httpx2.ConnectTimeout) as error:
        reason = _("No node can be reached. Start your worker or the server, and check NODE or URL in TASKS.")
        raise Unavailable(reason, f"{address}: {error}") from error
    except httpx2.RequestError as error:
        raise Unavailable(_general_advice(), f"{address}: {error}", may_have_run=True) from error


@cache
def _tls_context(scheme: str) -> ssl.SSLContext:
    # Plain HTTP gets a context without the trusted certificates, which are slow to load.
    return httpx2.create_ssl_context() if scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def _receive(response: httpx2.Response, request: Request, address: str, deadline: float) -> Reply:
    status, result = response.status_code, response.headers.get(RESULT_HEADER, "")
    is_static = request.path.startswith("/static/")
    is_served_file = is_static and status in (200, 304)  # Static files need no login.
    if result != ACCEPTED and not is_served_file:
        response.close()
        raise Unavailable(
            _explain(status, result),
            f"{address}: HTTP {status} {result}".rstrip(),
            may_have_run=not 400 <= status < 500,  # Only a client error shows that the server did not act.
            status=404 if is_static and status == 404 else 503,
        )
    if response.headers.get("Content-Disposition", "").startswith("attachment"):
        return Reply(response, None)
    body = bytearray()
    with closing(response):
        for chunk in response.iter_bytes():
            body += chunk
            if len(body) > BODY_BYTES_MAX or time.monotonic() > deadline:
                raise httpx2.ReadError(f"the response exceeds {BODY_BYTES_MAX} bytes or {RESPONSE_SECONDS:g} seconds")
    return Reply(response, bytes(body))


def _explain(status: int, result: str) -> str:
    """Return advice for the user. `result` is the server's verdict on the login, and empty if it gave none."""
    if result == Refusal.UNTRUSTED:
        return _(
            "The node does not trust this project. Add the project's LOGIN_KEY to ORBIT_LOGIN_KEYS on the server. "
            "With NODE, give all processes the same secret key."
        )
    if result == Refusal.EXPIRED:
        return _("The clocks of the project and the node differ by more than a minute. Synchronize them.")
    if result == Refusal.NO_APPLICATION:
        return _("The application that ORBIT_LOGIN_KEYS names for this project does not exist.")
    if result:
        return _("The request was changed on its way to the node. Check the proxies between the project and the node.")
    if status < 400:
        return _("The server ignored the project's login. Upgrade it, and check that the project has its exact URL.")
    if status == 400:
        return _("The node refused the request. Check that ORBIT_ALLOWED_HOSTS includes the host below.")
    if status == 404:
        return _("The node does not serve this page. Check that it has the “admin” role.")
    if status in (413, 414, 431):
        return _("The request is too large for the node.")
    return _general_advice()


def _general_advice() -> str:
    return _("The node could not answer. Try again, and check its log if the problem continues.")
