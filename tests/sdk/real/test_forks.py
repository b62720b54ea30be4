"""A client that was used before a fork, as under `gunicorn --preload`, is used by parent and children at once."""

import json

import pytest

from orbit_sdk import OrbitClient
from tests.sdk.shell import Shell

PROGRAM = """
import asyncio, json, os, sys, traceback
from orbit_sdk import App, AsyncOrbitClient, Config, SubmitTask

app = App(Config(default_queue="work"))

@app.task(name="echo")
def echo(value): ...

def with_app(value):
    return echo.delay(value).task_id

client, loop = AsyncOrbitClient.from_env(), asyncio.new_event_loop()

def with_async_client(value):
    task = SubmitTask("work", "echo", {"args": [value], "kwargs": {}})
    return loop.run_until_complete(client.submit_task(value, task)).task_id

def submit_many(name):
    ids = {f"{name}-{number}": submit(f"{name}-{number}") for number in range(25)}
    with open(f"{name}.ids", "w") as file:
        json.dump(ids, file)

submit = globals()[sys.argv[1]]
submit("before-the-fork")
children = []
for number in range(4):
    with app._lock:  # as if another thread were creating the client at this moment
        if (pid := os.fork()) == 0:
            try:
                inherited, loop = loop, asyncio.new_event_loop()
                submit_many(f"child{number}")
                app.close()
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
    children.append(pid)
submit_many("parent")
assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * 4
submit("after-the-children")
"""


@pytest.mark.parametrize("submit", ["with_app", "with_async_client"])
def test_every_process_gets_the_answers_to_its_own_requests(orbit_server, tmp_path, submit):
    shell = Shell.in_new_namespace(tmp_path, orbit_server, "work")

    shell.python(shell.write("program.py", PROGRAM), submit)

    sent = {
        value: task_id for file in tmp_path.glob("*.ids") for value, task_id in json.loads(file.read_text()).items()
    }
    with OrbitClient.from_credentials_file(tmp_path / "orbit.json", url=orbit_server.url) as client:
        stored = {client.get_task(task_id).payload["args"][0]: task_id for task_id in sent.values()}
    assert len(sent) == 125 and stored == sent
