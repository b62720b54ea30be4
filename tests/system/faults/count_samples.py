"""Compares the counts of queues and applications with their tasks throughout a fault run."""

from collections import Counter
from collections.abc import Mapping

from tests.support.waiting import eventually
from tests.system.faults.auditor import Usage, exceeded_limits, read_usage, wrong_counts
from tests.system.faults.database_servers import outage_errors
from tests.system.faults.load_minimums import COMPARED, COMPARED_WITH_PARTS, KEYED_IN_PARTS, PLAIN_IN_PARTS
from tests.system.faults.stage import Stage

PAUSE_SECONDS = 1.0
TASKS_PER_SECOND_MAX = 20_000  # Each sample scans the tasks, so samples get rarer in a long run.


class CountSamples:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self.cases = Counter[str]()
        self.changing: set[str] = set()  # the queues and applications that may get a limit below their usage

    def watch(self) -> None:
        before: Mapping[str, Usage] = {}
        pause = PAUSE_SECONDS
        while not self._stage.finished.wait(pause):
            if not (sample := self.take()):
                continue
            faults = exceeded_limits(usage for usage in sample.values() if usage.identity not in self.changing)
            faults += wrong_counts(sample.values())
            self.cases[COMPARED] += 1
            self.cases[COMPARED_WITH_PARTS] += any(usage.nonzero_parts for usage in sample.values())
            self._stage.result.broken += [f"at work: {fault}" for fault in faults]
            self._count_tasks_in_parts(before, sample)
            before = sample
            pause = max(PAUSE_SECONDS, sum(usage.tasks for usage in sample.values()) / TASKS_PER_SECOND_MAX)

    def take(self) -> dict[str, Usage]:
        """Returns the usage by id, or nothing if a fault hit the database."""
        try:
            with self._stage.database() as database:
                return {usage.identity: usage for usage in read_usage(database)}
        except outage_errors():
            return {}

    def await_sample(self) -> dict[str, Usage]:
        return eventually(self.take, self._stage.patience)

    def _count_tasks_in_parts(self, before: Mapping[str, Usage], after: Mapping[str, Usage]) -> None:
        for identity, earlier in before.items():
            later = after[identity]
            if later.table == "orbit_queue" and earlier.queues_with_parts and later.queues_with_parts:
                keyed = later.keyed_tasks - earlier.keyed_tasks
                self.cases[KEYED_IN_PARTS] += keyed
                self.cases[PLAIN_IN_PARTS] += later.tasks - earlier.tasks - keyed
