import sys
import time
import uuid
from orbit_sdk import OrbitClient, RetryPolicy, SubmitTask, Worker

queue, phase = sys.argv[1:]
orbit = OrbitClient.from_env()
if phase == "before":
    orbit.create_queue(queue)
queue = next(one.queue_id for one in orbit.list_queues() if one.name == queue)
worker = Worker.from_env(queues=[queue])
worker.handler("echo")(lambda ctx, payload: payload["n"])


@worker.handler("parent", steps=True)
def parent(ctx, payload):
    if payload == "changed" and phase == "after":
        ctx.gather([ctx.child("echo", {"n": 2})])
    options = {"strict": False} if phase == "after" else {}  # The first release has no such option.
    result = ctx.gather([ctx.child("echo", {"n": 1, "at": time.time(), "id": str(uuid.uuid4())})], **options)
    ctx.sleep("pause", 1.1)
    return [result, ctx.wait_for("deployed", timeout=3600)]


with worker:
    for name in ("same", "changed"):
        task = SubmitTask(queue, "parent", name, retry=RetryPolicy.safe())
        task_id = orbit.submit_task(queue + name, task).task_id
        if phase == "after":
            orbit.signal_task(task_id, task_id, "deployed", "yes")
            ended = orbit.wait_task(task_id, timeout=60)
            print(ended.error.code if ended.error else ended.result)
        while phase == "before" and "deployed" not in [step.name for step in orbit.task_steps(task_id)]:
            time.sleep(0.1)
