"""`orbit env` and `orbit doctor`: show the configuration, and say what is missing."""

import os
import platform
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

import httpx2
from typer import Exit

from orbit_sdk.cli.invocation import ExitCode, invocation
from orbit_sdk.client.discovered import DiscoveredCredentials
from orbit_sdk.client.transport import proxy_for
from orbit_sdk.contract.version import VERSION
from orbit_sdk.credentials import FILE_VARIABLE, TOKEN_VARIABLE, URL_VARIABLE, Credentials
from orbit_sdk.encoding.wire import explain_path, explain_response
from orbit_sdk.errors import ConfigError, OrbitError, PermissionDenied, Unauthenticated

SKEW_SECONDS_MAX = 5.0
_PROJECT_FIX = "check that the server in TASKS is running, and that it was started with these settings"


def env() -> None:
    """Print shell exports for connecting to Orbit. The token itself is never printed."""
    credentials = invocation.credentials
    if isinstance(credentials, DiscoveredCredentials):
        raise ConfigError(
            "the credential of NODE cannot be exported; create one with `manage.py orbit_server orbit_credential issue`"
        )
    exports = {URL_VARIABLE: credentials.url}
    if credentials.path is not None:
        exports[FILE_VARIABLE] = str(credentials.path.absolute())
    lines = [f"export {name}={_shell_word(value)}" for name, value in exports.items()]
    if credentials.path is None:
        lines.append(f"# {TOKEN_VARIABLE} is set, but not shown")
    invocation.show("\n".join(lines), data=exports)


def _shell_word(value: str) -> str:
    """Quote a value for a shell. Control characters are written as `$'\\x1b'`, which keeps the value intact."""
    if value.isprintable():
        return shlex.quote(value)
    return "$'" + "".join(f"\\x{byte:02x}" for byte in os.fsencode(value)) + "'"


@dataclass(frozen=True)
class Finding:
    """`fix` is empty if the check passed."""

    what: str
    found: str
    fix: str = ""

    def __str__(self) -> str:
        line = f"{self.what:<12} {self.found}"
        return f"FIX  {line}\n     {self.fix}" if self.fix else f"OK   {line}"


def doctor() -> None:
    """Check the setup and suggest fixes.

    Each check prints OK, or FIX with instructions. Exits with 1 if anything needs fixing.
    """
    findings = list(_examine())
    invocation.show("\n".join(map(str, findings)), data={"items": [vars(finding) for finding in findings]})
    raise Exit(ExitCode.REFUSED if any(finding.fix for finding in findings) else ExitCode.OK)


def _examine() -> Iterator[Finding]:
    yield Finding("python", f"{platform.python_version()}, orbit-sdk {VERSION}")
    try:
        credentials = invocation.credentials
    except ConfigError as error:
        fix = f"run `orbit_bootstrap … --output FILE`, then export {FILE_VARIABLE}=FILE and {URL_VARIABLE}"
        yield Finding("credentials", str(error), _PROJECT_FIX if invocation.project else fix)
        return
    yield _credentials(credentials)
    node_findings = list(_node(credentials))
    yield from node_findings
    is_node_ready = not node_findings[0].fix
    if is_node_ready:
        yield _permissions()
        yield from _workers(credentials)


def _credentials(credentials: Credentials) -> Finding:
    if isinstance(credentials, DiscoveredCredentials):
        return Finding("credentials", "derived from the project's secret key")
    if credentials.path is None:
        return Finding("credentials", f"{TOKEN_VARIABLE} (queues by id only)")
    mode = os.stat(credentials.path).st_mode & 0o777
    summary = f"{credentials.path}, {len(credentials.queues)} queues by name"
    if mode & 0o077 and sys.platform != "win32":
        return Finding("credentials", f"{summary}, mode {mode:04o}", f"chmod 600 {credentials.path}")
    return Finding("credentials", summary)


def _node(credentials: Credentials) -> Iterator[Finding]:
    try:
        response = _get(credentials, "/readyz")
    except ConfigError, httpx2.InvalidURL, ValueError:  # their messages may quote a proxy's password
        fix = f"check {URL_VARIABLE}, HTTP_PROXY, HTTPS_PROXY and ALL_PROXY for typos and carriage returns"
        yield Finding("node", "the URL of the node or of the proxy is not valid", fix)
        return
    except httpx2.HTTPError as error:
        fix = _PROJECT_FIX if invocation.project else f"start the node, or set {URL_VARIABLE} to its address"
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            fix = "check the node's certificate and host name; for a private CA, set SSL_CERT_FILE to its certificate"
        yield Finding("node", f"{credentials.url}: {error}", fix)
        return
    if response.is_redirect and (mistake := explain_response(credentials.url, response.status_code, response.headers)):
        yield Finding("node", f"{credentials.url} is not the address of Orbit's API ({response.status_code})", mistake)
        return
    if response.status_code == httpx2.codes.NOT_FOUND:
        fix = (
            f"set {URL_VARIABLE} to the node's base URL, such as http://127.0.0.1:8080; "
            "if that URL is a proxy, make it forward /readyz to a node"
        )
        yield Finding("node", f"{credentials.url}/readyz was not found", explain_path(credentials.url) or fix)
        return
    if response.status_code != httpx2.codes.OK:
        fix = f"check {credentials.url}/readyz?verbose and the node's log"
        yield Finding("node", f"{credentials.url} is not ready ({response.status_code})", fix)
        return
    yield Finding("node", f"{credentials.url} is ready")
    if "date" in response.headers:
        yield _clock(response.headers["date"])


def _clock(date_header: str) -> Finding:
    skew = abs((datetime.now(UTC) - parsedate_to_datetime(date_header)).total_seconds())
    difference = f"{skew:.0f} s from the node's"
    if skew > SKEW_SECONDS_MAX:
        return Finding("clock", difference, "synchronize this machine's clock with NTP, or deadlines will appear wrong")
    return Finding("clock", difference)


def _workers(credentials: Credentials) -> Iterator[Finding]:
    """Check that workers can connect to this address, and report nothing if they can.

    An address that serves only the HTTP API needs no fix if another running server accepts workers.
    """
    try:
        # An address that accepts workers knows this path, so it answers a plain GET with something other than 404.
        if _get(credentials, "/v1/workers/connect").status_code != httpx2.codes.NOT_FOUND:
            return
        # These are the roles of all running servers. One that is not ready omits them.
        roles = _get(credentials, "/readyz?roles").json().get("roles")
    # A proxy may drop the request for the workers' path, or answer /readyz itself with something that is not JSON.
    except (httpx2.HTTPError, ValueError) as error:
        yield Finding("workers", f"not checked: {error}")
        return
    if roles is None or "workers" in roles:
        yield Finding("workers", "not served at this address; connect them to that of `orbit_serve`")
    else:
        fix = "run `manage.py orbit_serve` with the roles workers and maintenance, and connect workers to its address"
        yield Finding("workers", "no running server accepts workers, so no task can run", fix)


def _get(credentials: Credentials, path: str) -> httpx2.Response:
    proxy = proxy_for(credentials.url) if credentials.use_proxy else None
    with httpx2.Client(transport=httpx2.HTTPTransport(proxy=proxy)) as http:
        return http.get(credentials.url + path, timeout=10.0)


def _permissions() -> Finding:
    try:
        queues = sum(1 for _ in invocation.client.list_queues(page_size=200))
    except PermissionDenied:
        return Finding("credential", "valid, without queues:read")
    except Unauthenticated as error:
        if isinstance(invocation.credentials, DiscoveredCredentials):
            return Finding("credential", str(error), _PROJECT_FIX)
        return Finding("credential", str(error), "issue a new one: orbit_credential issue … --output FILE")
    except OrbitError as error:
        return Finding("credential", str(error), "try again; if the error persists, check the node's log")
    actions = ", ".join(invocation.credentials.actions)
    return Finding("credential", f"valid, sees {queues} queues" + (f"; may {actions}" if actions else ""))
