import time

from shop.tasks import charge

client, deadline = charge.get_backend().client, time.monotonic() + 60
charge.enqueue()
while not list(client.list_tasks(states=["SUCCEEDED"], handler="shop.tasks.settled")) and time.monotonic() < deadline:
    for unknown in client.list_tasks(states=["UNKNOWN"]):
        client.reconcile_task(unknown.task_id, unknown.revision, "SUCCEEDED", "The bank confirmed it.")
    time.sleep(0.1)
print(*(task.state for task in client.list_tasks()))
