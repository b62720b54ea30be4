"""Checks that the installed Twisted, Autobahn and Daphne use the members through which Orbit applies its limits.

Many of these members are private. If a release renamed one, overriding or assigning it would silently have no effect.
"""

import inspect
from collections.abc import Mapping
from typing import Final

from daphne.ws_protocol import WebSocketProtocol
from django.core.exceptions import ImproperlyConfigured
from twisted.internet import tcp
from twisted.web import http

# For each library class, the names that its own code must use.
HOOKS: Final[Mapping[type, tuple[str, ...]]] = {
    tcp.Port: ("_reservedFD", "numberAccepts", "transport"),
    tcp.Server: ("_tempDataBuffer", "dataBuffer", "pauseProducing", "resumeProducing", "startWriting", "stopWriting"),
    http.Request: ("chunked", "requestDone", "sentLength", "startedWriting"),
    http.HTTPChannel: (
        *("_networkProducer", "_path", "_respondToBadRequestAndDisconnect", "_send100Continue", "allContentReceived"),
        *("allHeadersReceived", "gotLength", "handleContentChunk", "headerReceived", "lineLengthExceeded"),
        *("lineReceived", "persistent", "rawDataReceived", "requestFactory", "requestReceived"),
    ),
    WebSocketProtocol: (
        *("_dataReceived", "_raw_query_string", "application_queue", "create_application", "maxFramePayloadSize"),
        *("maxMessagePayloadSize", "onClose", "onFrameEnd", "onMessage", "onOpen", "onOpenHandshakeTimeout"),
        *("droppedByMe", "sendCloseFrame", "sendData", "sendHttpErrorResponse"),
    ),
}


def require_hooks(hooks: Mapping[type, tuple[str, ...]] = HOOKS) -> None:
    for library_class, names in hooks.items():
        if missing := sorted(set(names) - _names_used_by(library_class)):
            raise ImproperlyConfigured(
                f"Orbit cannot enforce its connection limits, because {library_class.__module__}."
                f"{library_class.__name__} does not use {', '.join(missing)}. "
                "Install other versions of Twisted, Autobahn and Daphne within the ranges that orbit-server requires."
            )


def _names_used_by(library_class: type) -> set[str]:
    members = (member for base in library_class.__mro__ for member in vars(base).values())
    # A monitoring agent may have wrapped a method, and the names are in the original's bytecode.
    methods = (inspect.unwrap(member) for member in members if inspect.isfunction(member))
    return {name for method in methods for name in method.__code__.co_names}
