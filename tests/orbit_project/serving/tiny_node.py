"""A node with a tiny application, for tests of the server shell: no models, no database.

Its argument is a JSON object. Names in capitals replace constants of `server_limits` and others; the rest are the
parameters of `main`.
"""

import asyncio
import dataclasses
import json
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path
from prometheus_client import generate_latest

from orbit_project.config.configuration import load
from orbit_project.config.logs import logging_settings
from orbit_project.serving import admission, server_limits
from orbit_project.serving.sockets.event_loop import SOCKETS
from tasks_app import limits
from tasks_app.api.requests import long_polling
from tasks_app.observability.telemetry import TokenOwner
from tasks_app.runtime import hints
from tasks_app.runtime.overload import Load
from workers_app.hint_relay import HintRelay

PAGE = b"0123456789abcdef" * 4096  # 64 KiB


class State:
    """What the views count; `/state` shows it."""

    calls = 0
    revision = 1
    released = threading.Event()
    threads: set[int] = set()
    node: Any = None


def echo(request: HttpRequest) -> HttpResponse:
    State.calls += 1
    State.threads.add(threading.get_ident())
    return JsonResponse(
        {
            "query": request.META["QUERY_STRING"],
            "body_bytes": len(request.body),
            "address": request.META["REMOTE_ADDR"],
            "scheme": request.scheme,
            "script_name": request.META["SCRIPT_NAME"],
            "headers": dict(request.headers),
            "repeated": sorted(request.META["orbit.repeated_headers"]),
        }
    )


def hold(request: HttpRequest) -> HttpResponse:
    """Answers once SIGUSR1 has come."""
    State.calls += 1
    State.released.wait(30)
    return JsonResponse({"held": True})


def export(request: HttpRequest) -> StreamingHttpResponse:
    """Produces one line, and the rest once SIGUSR1 has come."""

    def chunks() -> Iterator[bytes]:
        yield b"first\n"
        State.released.wait(30)
        yield from [PAGE] * 100
        if "fail" in request.GET:
            raise RuntimeError("an export that fails")

    return StreamingHttpResponse(chunks())


def compute(request: HttpRequest) -> HttpResponse:
    """Takes a fifth of a second of the processor."""
    end = time.thread_time() + 0.2
    while time.thread_time() < end:
        sum(range(1000))
    return JsonResponse({})


def state(request: HttpRequest) -> HttpResponse:
    return JsonResponse(
        {
            "calls": State.calls,
            "threads": len(State.threads),
            "rss_kib": int(re.findall(r"VmRSS:\s*(\d+)", Path("/proc/self/status").read_text())[0]),
            "revision": State.revision,
            "uploads_bytes": State.node._server.uploads_bytes,
            "callers": sorted(set(SOCKETS.callers.values())),
        }
    )


def boom(request: HttpRequest) -> HttpResponse:
    raise RuntimeError("a view that fails")


def waiting(request: HttpRequest) -> HttpResponse:
    """A long poll on the revision, as a view of the API does it."""
    State.calls += 1
    known = int(request.GET["revision"])
    response = JsonResponse(
        {"revision": State.revision, "final": long_polling.earlier_wait(request).get("final", False)}
    )
    if State.revision <= known:
        long_polling.delay_response(
            request, response, int(request.GET["wait_ms"]), kind="task", task_id="t", revision=known
        )
    return response


def change(request: HttpRequest) -> HttpResponse:
    """Changes the revision; without `hint` only a poll finds that."""
    State.revision += 1
    if request.GET.get("hint"):
        hints.publish(hints.Hint(hints.HintKind.TASK_CHANGED, task_id="t"))
    return JsonResponse({})


urlpatterns = [
    path("v1/echo", echo),
    path("v1/tasks:batch", echo),
    path("v1/hold", hold),
    path("v1/compute", compute),
    path("v1/boom", boom),
    path("v1/long/<int:pages>", lambda request, pages: StreamingHttpResponse([PAGE] * pages)),
    path("v1/whole/<int:pages>", lambda request, pages: HttpResponse(PAGE * pages)),
    path("v1/empty", lambda request: HttpResponse(status=204)),
    path("v1/wait", waiting),
    path("change", change),
    path("state", state),
    path("metrics", lambda request: HttpResponse(generate_latest())),
    path("admin/", echo),
    path("admin/export", export),
]


async def websocket(scope: dict[str, Any], receive: Any, send: Any) -> None:
    """`/v1/deny/CODE` refuses, `/v1/stuck` never decides, `/v1/flood/N` sends N pages, anything else echoes."""
    await receive()
    kind, _, argument = scope["path"].removeprefix("/v1/").partition("/")
    if kind == "deny":
        await send({"type": "websocket.close", "code": int(argument), "reason": "because"})
        return
    if kind == "stuck":
        await asyncio.sleep(60)
    if kind == "fail":
        raise RuntimeError("a socket that fails")
    protocols = scope["subprotocols"]
    await send({"type": "websocket.accept", "subprotocol": protocols[0] if protocols else None})
    if kind == "flood":
        for _ in range(int(argument)):
            await send({"type": "websocket.send", "bytes": PAGE})
    if kind == "pour":  # many senders at once, which is what back-pressure of one does not stop
        await asyncio.gather(*(send({"type": "websocket.send", "bytes": PAGE}) for _ in range(int(argument))))
    if kind == "brim":  # closes while the write buffer is full
        await send({"type": "websocket.send", "bytes": PAGE})
        await send({"type": "websocket.close"})
    if kind == "lazy":
        await asyncio.sleep(float(argument))
    while (message := await receive())["type"] != "websocket.disconnect":
        if kind == "close":
            await send({"type": "websocket.close", "code": int(argument), "reason": "asked"})
        elif kind == "close-at-length":
            await send({"type": "websocket.close", "code": int(argument), "reason": "é" * 100})
        elif kind == "client":
            await send({"type": "websocket.send", "text": f"{scope['scheme']} {scope['client'][0]}"})
        elif kind == "headers":
            await send({"type": "websocket.send", "text": " ".join(name.decode() for name, _ in scope["headers"])})
        else:
            await send({**message, "type": "websocket.send"})


@dataclasses.dataclass
class Part:
    """Prints what it is told."""

    is_drained: bool
    name = "tiny"
    attempts_running = 0

    async def start(self) -> None:
        print("part starts")

    def begin_drain(self) -> None:
        print("part drains")

    async def stop(self) -> None:
        print("part stops")


def main(
    threads: int = 4,
    silence: int = 30,
    drain: int = 20,
    proxies: str = "",
    is_drained: bool = True,
    roles: Sequence[str] = ("api", "admin"),
) -> None:
    from orbit_project.serving.node import Node  # which reads some of the limits as it is imported

    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    configuration = load({"ORBIT_DEBUG": "1", "ORBIT_TRUSTED_PROXIES": proxies})
    node = State.node = Node(
        dataclasses.replace(configuration, api_pool=threads, silence_timeout_ms=1000 * silence),
        roles=roles,
        parts=[Part(is_drained)],
        websocket_application=websocket,
        websocket_paths={b"/v1/socket": limits.FRAME_BYTES_MAX, b"/v1/echo/wide": limits.FRAME_BYTES_MAX + 5},
        changed=lambda held: {wait.key for wait in held if State.revision > wait.seen},
        owner_of=lambda token: TokenOwner(token, token, "", "", "") if token.startswith("tenant-") else None,
        relay=HintRelay(),
        throttle=admission.Throttle(Load()),
    )
    signal.signal(signal.SIGUSR1, lambda *_: State.released.set())
    node.run(listener, drain_seconds=drain, on_ready=lambda: print(f"ready on {port}"))


if __name__ == "__main__":
    settings.configure(
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="tiny",
        ROOT_URLCONF=__name__,
        DATA_UPLOAD_MAX_MEMORY_SIZE=None,
        LOGGING=logging_settings(log_format="console", log_level="INFO"),
    )
    options = json.loads(sys.argv[1])
    for name in filter(str.isupper, list(options)):
        setattr(next(one for one in (server_limits, limits, admission) if hasattr(one, name)), name, options.pop(name))
    main(**options)
