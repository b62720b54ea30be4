"""An App whose charges become UNKNOWN and are settled around an upgrade. It prints the `on_settled` calls."""

import subprocess
import sys

from orbit_sdk import App, Unknown

app = App()


@app.task(name="record", queue="work")
def record(order, outcome):
    print("recorded", order, outcome, flush=True)


@app.task(name="charge", queue="work", on_settled=record)
def charge(order):
    raise Unknown("the bank did not answer")


def work():
    subprocess.run([sys.executable, "-m", "orbit_sdk.cli", "worker", "settled_charges:app", "--burst"], check=True)


def settle(order):
    for unknown in list(app.client.list_tasks(states=["UNKNOWN"])):
        if app.client.get_task(unknown.task_id).payload["args"] == [order]:
            app.client.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")


if __name__ == "__main__":
    if sys.argv[1] == "before":
        for order in ("followed", "unread", "unknown"):
            charge.delay(order)
        work()
        settle("followed")
        work()
        settle("unread")
        charge.delay("queued")
    else:
        work()
        settle("unknown")
        settle("queued")
        work()
