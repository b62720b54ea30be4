"""Asks a real node whether it trusts a project's keys."""

import httpx2

from orbit_sdk.contract.logins import HEADER, RESULT_HEADER, Login, Request, Role, sign


def login_result(url: str, keys: list[str]) -> str:
    assertion = sign(Login("1", "alice", Role.VIEWER, "", url), Request("GET", "/admin/login/", "", b""), keys)
    response = httpx2.get(f"{url}/admin/login/", headers={HEADER: assertion}, trust_env=False, timeout=120)
    return response.headers[RESULT_HEADER]
