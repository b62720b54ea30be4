# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
from orbit_sdk import App, Config, Priority, QueueConfig

app = App(Config(queues={"email": QueueConfig(default_priority=2)}))


@app.task(queue="email", name="send")
def send(to, copies=1):
    return to


def plain():
    pass
