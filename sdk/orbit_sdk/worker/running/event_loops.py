"""Tells whether the current thread runs an event loop."""

import asyncio


def is_in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
