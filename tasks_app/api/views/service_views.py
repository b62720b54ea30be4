"""Views of the health probes and of `/metrics`.

Orbit's server answers two probes itself, without these views: `/healthz` always, and `/readyz` while it shuts down.
"""

import hmac
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse, JsonResponse
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from tasks_app.api.metrics import EXPORTED_REGISTRY
from tasks_app.api.responses.envelope import safe_only, unknown_path
from tasks_app.domain.reports.attention import SILENT_NODE_SECONDS, seconds_ago
from tasks_app.models import Node, NodeState
from tasks_app.runtime import readiness


@safe_only
def live(request: HttpRequest) -> HttpResponse:
    """Liveness probe. It never queries the database: restarting a node does not help when the database hangs."""
    return JsonResponse({"status": "ok"}, headers={"Cache-Control": "no-store"})


@safe_only
def ready(request: HttpRequest) -> HttpResponse:
    found = readiness.findings()
    reasons = [f"{name}: {problem}" for name, problem in found.items() if problem is not None]
    document: dict[str, Any] = {"status": "unavailable", "reasons": reasons} if reasons else {"status": "ok"}
    if "verbose" in request.GET:
        document["checks"] = {name: problem or "ok" for name, problem in found.items()}
    if "roles" in request.GET and not reasons:
        document["roles"] = _running_roles()
    return JsonResponse(document, status=503 if reasons else 200, headers={"Cache-Control": "no-store"})


def _running_roles() -> list[str]:
    nodes = Node.objects.filter(heartbeat_at__gte=seconds_ago(SILENT_NODE_SECONDS)).exclude(state=NodeState.STOPPED)
    return sorted({role for roles in nodes.values_list("roles", flat=True) for role in roles.split()})


@safe_only
def metrics(request: HttpRequest) -> HttpResponse:
    """For Prometheus. A request without the token gets a 404, even on loopback, where it may come from a proxy."""
    token, sent = settings.ORBIT.metrics_token, request.headers.get("Authorization", "")
    has_token = token is not None and hmac.compare_digest(sent.encode(), f"Bearer {token}".encode())
    if not has_token:
        return unknown_path(request)
    return HttpResponse(generate_latest(EXPORTED_REGISTRY), content_type=CONTENT_TYPE_LATEST)
