"""The reporter: waits for its worker's process to end, then reports the attempts that ended with it.

It reads one line of JSON from its standard input, with the messages to send. The worker keeps that pipe open, so the
end of the input shows that the worker's process has ended.
"""

import asyncio
import json
import select
import sys
from collections.abc import Mapping, Sequence

from websockets.exceptions import WebSocketException

from orbit_sdk.credentials import Credentials
from orbit_sdk.errors import OrbitError
from orbit_sdk.worker.connecting import open_websocket
from orbit_sdk.worker.running.system.reaper import kill_orphans

# This is short, because a service manager soon kills a command that is slow to stop.
REPORT_SECONDS = 5.0
RETRY_SECONDS = 0.5
CLOSE_SECONDS = 0.5


def main() -> None:
    instructions = json.loads(sys.stdin.readline())
    has_exited, _, _ = select.select([sys.stdin], [], [], instructions["lease_seconds"])
    if not has_exited:  # The worker has stopped but its process has not ended, and by now the leases have expired.
        return
    # Kill the subprocesses that the tasks have left. `reaper.py` does so too, but the report may start a retry, and
    # they must be gone by then.
    if instructions["orphans"] is not None:
        kill_orphans(*instructions["orphans"])
    failure = asyncio.run(_report(Credentials(**instructions["credentials"]), instructions["messages"]))
    if failure is not None:
        sys.exit(f"orbit: the unfinished tasks could not be reported, so their leases will expire: {failure}")


async def _report(credentials: Credentials, messages: Sequence[str]) -> str | None:
    """Send the messages, which are safe to repeat. Return the last error if the time runs out."""
    failure = "the server did not respond"
    try:
        async with asyncio.timeout(REPORT_SECONDS):
            while True:
                try:
                    await _exchange(credentials, messages)
                    return None
                except (OSError, EOFError, WebSocketException, OrbitError) as error:
                    failure = str(error) or type(error).__name__
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        return failure


async def _exchange(credentials: Credentials, messages: Sequence[str]) -> None:
    websocket = await open_websocket(credentials, open_seconds=REPORT_SECONDS, close_seconds=CLOSE_SECONDS)
    try:
        for message in messages:
            await websocket.send(message)
            reply = json.loads(await websocket.recv())
            while not _is_answer(reply):
                reply = json.loads(await websocket.recv())
            if reply["type"] == "error":
                raise OrbitError(reply["message"])
    finally:
        await websocket.close()


def _is_answer(message: Mapping[str, object]) -> bool:
    # `re` names the request that a reply answers.
    return "re" in message or message["type"] in ("welcome", "error")


if __name__ == "__main__":
    main()
