import os
from orbit_sdk import App, Config
from orbit_sdk.worker.supervision import burst

burst.PATIENCE_SECONDS = float(os.environ["PATIENCE"])
app = App(Config(default_queue=os.environ["QUEUE"]))


@app.task(name="count")
def count(left):
    if left:
        count.delay(left - 1)
