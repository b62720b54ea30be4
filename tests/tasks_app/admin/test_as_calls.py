"""A task as calls: what an operator copies from a page is accepted as the same work, to the digit, once."""

import shlex
from typing import Any

from orbit_sdk import Credentials, SubmitTask
from orbit_sdk.encoding.jsoncodec import Numbers, decode, encode_text
from tasks_app.admin.tasks.as_calls import as_curl, as_python
from tests.tasks_app.admin.world import World, task
from tests.tasks_app.factories import submit

PAYLOAD = '{"amount": 1.10, "big": 12345678901234567890, "text": "it\'s $HOME \\u00e9 \\"quoted\\""}'


def body_of(command: str) -> Any:
    words = shlex.split(command)
    return decode(words[words.index("--data-raw") + 1], numbers=Numbers.LITERAL)


def test_both_calls_submit_the_same_work(world: World):
    keys = {"resource_key": "order's", "fairness_key": "O'Neil 😀", "tags": ("order:22",)}
    seen = task(submit(world.tenant, payload=PAYLOAD, priority=3, attempt_timeout_ms=5000, **keys))
    said: dict[str, Any] = {}
    program = as_python(seen).partition("with OrbitClient")[0]
    exec(program, said)  # noqa: S102 - the text that the page gives, which is what is tested
    assert isinstance(said["task"], SubmitTask)
    body = body_of(as_curl(seen))
    written = encode_text(said["task"].as_json(Credentials("http://127.0.0.1", "t")))
    assert decode(written, numbers=Numbers.LITERAL) == body
    assert (body["payload"]["amount"], body["resource_key"]) == (decode("1.10", numbers=Numbers.LITERAL), "order's")
    assert body["fairness_key"] == "O'Neil 😀" and body["tags"] == ["order:22"]
    key = f"again-{seen.task_id}"
    assert key in as_curl(seen) and key in as_python(seen)
