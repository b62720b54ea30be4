"""`shop:app`, the App with queue weights."""

from tests.guides.examples import define

app = define(globals(), "app", "QueueConfig", until="app.ensure_queues")["app"]


@app.task
def ping():
    return "pong"
