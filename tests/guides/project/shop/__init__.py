"""`shop:app`, the App of the guide to priorities."""

from tests.guides.examples import define

app = define(globals(), "priorities", "QueueConfig", until="app.ensure_queues")["app"]


@app.task
def ping():
    return "pong"
