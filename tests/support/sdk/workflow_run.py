"""Runs one handler with steps on an in-memory Orbit."""

from orbit_sdk import RetryPolicy, SubmitTask, Worker
from orbit_sdk.testing import InMemoryOrbit


class WorkflowRun:
    """Submits the task and runs it until it waits or ends."""

    def __init__(self, function, attempts=3, **options):
        self.orbit = InMemoryOrbit(queues=["main"])
        self._worker = Worker(credentials=self.orbit.credentials, queues=["main"])
        self._worker.handler("flow", steps=True)(function)
        request = SubmitTask("main", "flow", None, retry=RetryPolicy.safe(attempts), **options)
        self.task_id = self.orbit.submit_task("flow", request).task_id
        self.advance(0)

    @property
    def task(self):
        return self.orbit.get_task(self.task_id)

    @property
    def records(self):
        return {step.name: step.result for step in self.orbit.task_steps(self.task_id)}

    def advance(self, seconds):
        self.orbit.advance(seconds)
        self.orbit.run_pending(self._worker)
        return self.task

    def to_end(self):
        for _ in range(20):
            self.advance(60)
        return self.task

    def signal(self, **payloads):
        for name, payload in payloads.items():
            self.orbit.signal_task(name, self.task_id, name, payload)
        return self.advance(0)

    def replay(self):
        self.task_id = self.orbit.replay_task("replay", self.task_id).task_id
