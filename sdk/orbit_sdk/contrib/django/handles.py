"""Tasks of an App that go through the outbox of a Django project (`Config(outbox=True)`)."""

from typing import Any

from orbit_sdk.app import App
from orbit_sdk.app.handles import TaskHandle
from orbit_sdk.contrib.django import outbox
from orbit_sdk.encoding.wire import check_key
from orbit_sdk.models.tasks import SubmitTask


class OutboxHandle(TaskHandle[Any]):
    """A task that is sent after the transaction commits. Until it is sent, only `get` works, by waiting for it."""

    def __init__(self, app: App, key: str | None, task: SubmitTask) -> None:
        """Write the task to the outbox in the current transaction. Raises InvalidRequest and OutboxConflict."""
        entry_key = outbox.new_key() if key is None else check_key(key)
        entry, created = outbox.get_or_add(entry_key, task, is_new=key is None)
        self._was_known = not created
        self._app = app
        self.reference = outbox.reference_of(entry.key)

    def __repr__(self) -> str:
        return f"<OutboxHandle {self.reference}>"

    @property
    def task_id(self) -> str:
        """The Orbit task ID. Raises WaitTimeout if the task has not been sent yet."""
        return outbox.wait_until_sent(self.reference, timeout=0)[0]

    @property
    def deduplicated(self) -> bool:
        """Whether the outbox had the key already."""
        return self._was_known

    def get(self, timeout: float | None = None) -> Any:
        _, left = outbox.wait_until_sent(self.reference, timeout=timeout)
        return super().get(left)
