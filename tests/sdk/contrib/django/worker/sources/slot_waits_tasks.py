from contextlib import suppress
from orbit_sdk import App, Config, WaitTimeout
from orbit_sdk.contrib.django import task

app = App(Config(outbox=True))


@task
def other(): ...


@app.task
def other_of_app(): ...


@task
def blocking():
    other.enqueue().wait()


@task
async def coroutine():
    await (await other.aenqueue()).wait_async()


@task(process=True)
def in_child():
    other.enqueue().wait()


@app.task
def of_app():
    other_of_app.delay().get()


@task
def only_looks():
    with suppress(WaitTimeout):
        other.enqueue().wait(0)
