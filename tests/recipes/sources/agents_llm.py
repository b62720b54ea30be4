# A model that follows a script. The question has the name of the job and one action for each turn. The model records
# each call that it accepts, and its answer lists what the tools have returned.
import asyncio
import time
from pathlib import Path

import httpx2
from pydantic import BaseModel


class ToolCall(BaseModel):
    name: str
    arguments: dict


class RateLimited(Exception):  # noqa: N818
    retry_after = "1"


def record(job, event):
    with open(f"{job}.log", "a") as log:
        print(event, file=log)


async def slow_request(is_released):
    """Read a response that takes 40 seconds, with a real HTTP client."""

    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        end = time.monotonic() + 40
        while not (is_released() or reader.at_eof()) and time.monotonic() < end:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        writer.close()

    async with (
        await asyncio.start_server(respond, "127.0.0.1", 0) as server,
        httpx2.AsyncClient(trust_env=False, timeout=60) as client,
        client.stream("GET", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/") as response,
    ):
        await response.aread()


async def stream_reply(messages):
    job, *actions = messages[0]["content"].split()
    outputs = [message["content"] for message in messages if message["role"] == "tool"]
    turn = len(outputs)
    action = actions[turn] if turn < len(actions) else "answer"
    is_released = Path(f"{job}.go").exists
    if action == "429" and not is_released():
        record(job, "429")
        raise RateLimited
    record(job, f"call {turn}")
    yield "Tea is <b>hot</b>."
    if action == "500" and not is_released():
        raise ConnectionError("The provider hung up.")
    if action == "slow":
        try:
            await slow_request(is_released)
        except asyncio.CancelledError:
            record(job, "interrupted")
            raise
    if action == "read":
        yield ToolCall(name="read", arguments={"page": turn})
    elif action in ("note", "mail", "dance"):
        yield ToolCall(name=action, arguments={"to": f"{job}@example.com", "text": f"Text {turn}"})
    else:
        yield "".join(f" {output[:40]}" for output in outputs)
