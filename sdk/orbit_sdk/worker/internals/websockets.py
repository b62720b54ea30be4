"""The undocumented name of websockets, which `DirectSocket` overrides to get frames without `recv`."""

from orbit_sdk.worker.internals.checking import Names

NAMES = (Names("websockets.asyncio.client:ClientConnection", ("process_event",)),)
