import asyncio
import json
import os
import sys
import traceback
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
