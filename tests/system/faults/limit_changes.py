"""Sets limits on busy queues and applications that have none, checks that they hold, and removes them."""

import random
import time
from collections.abc import Callable, Iterable
from functools import partial

import httpx2

from tests.support.api import Api
from tests.support.server import manage
from tests.system.faults.acts import Act
from tests.system.faults.auditor import limit_was_passed
from tests.system.faults.count_samples import CountSamples
from tests.system.faults.database_servers import DatabaseServer
from tests.system.faults.load_minimums import LIMITS_ON_PARTS, LIMITS_REACHED
from tests.system.faults.parties import ANSWER_SECONDS
from tests.system.faults.stage import Stage

CALM_SECONDS = 4.0  # before each limit, so that counts return to their parts
HELD_SECONDS = 4.0, 8.0
POLL_SECONDS = 0.4

Setter = Callable[[str, int | None], str | None]  # tries to limit a count, and returns the reason if it must try again


class LimitChanges:
    def __init__(self, stage: Stage, server: DatabaseServer, samples: CountSamples) -> None:
        self._stage, self._server, self._samples = stage, server, samples
        self._setters: dict[str, dict[str, Setter]] = {"queue": {}, "application": {}}
        self.has_begun = False  # `--only` may leave these faults out.

    def add(self, api: Api, application: str, application_id: str, queue_ids: Iterable[str]) -> None:
        self._setters["application"][application_id] = partial(self._try_application, application)
        self._setters["queue"] |= {queue_id: partial(try_queue_limit, api, queue_id) for queue_id in queue_ids}
        self._samples.changing.update(*self._setters.values())

    def faults(self) -> dict[str, Act]:
        return {
            f"{kind}'s max_{count} set and removed": partial(self._limit, kind, count)
            for kind in self._setters
            for count in LIMITS_REACHED
        }

    def _limit(self, kind: str, count: str, dice: random.Random) -> int:
        self.has_begun = True
        if self._stage.stopped.wait(CALM_SECONDS):
            return 0
        identity, setter = dice.choice(list(self._setters[kind].items()))
        usage = self._samples.await_sample()[identity]
        limit = dice.randint(1, 8) if count == "running" else max(1, usage.unfinished + dice.randint(-5, 10))
        self._samples.cases[LIMITS_ON_PARTS] += bool(usage.queues_with_parts)
        _set(setter, count, limit)
        try:
            seen = self._watch(identity, count, dice.uniform(*HELD_SECONDS))
        finally:
            _set(setter, count, None)
        if limit_was_passed(seen, limit):
            self._stage.result.broken.append(f"{kind} {identity}: {seen} {count} in turn, after a new limit of {limit}")
        self._samples.cases[LIMITS_REACHED[count]] += max(seen) >= limit
        return 1

    def _watch(self, identity: str, count: str, seconds: float) -> list[int]:
        seen: list[int] = []
        end = time.monotonic() + seconds
        while len(seen) < 2 or time.monotonic() < end:
            seen.append(getattr(self._samples.await_sample()[identity], count))
            time.sleep(POLL_SECONDS)
        return seen

    def _try_application(self, name: str, count: str, limit: int | None) -> str | None:
        option = f"--max-{count}={'none' if limit is None else limit}"
        done = manage(self._server.url, "orbit_application", "set", name, option, check=False)
        return f"status {done.returncode}: {done.stderr}" if done.returncode else None


def try_queue_limit(api: Api, queue_id: str, count: str, limit: int | None) -> str | None:
    """The revision keeps an abandoned request from taking effect after a later one."""
    path = f"/v1/queues/{queue_id}"
    try:
        answer = api.get(path)
        if answer.status == 200:
            answer = api.patch(path, {"revision": answer.data["queue"]["revision"], f"max_{count}": limit})
    except httpx2.HTTPError as error:
        return repr(error)
    if answer.status in (409, 503):
        return answer.code
    answer.expect(200)
    return None


def _set(setter: Setter, count: str, limit: int | None) -> None:
    deadline = time.monotonic() + ANSWER_SECONDS
    while reason := setter(count, limit):
        assert time.monotonic() < deadline, f"max_{count} could not be set to {limit}: {reason}"
        time.sleep(POLL_SECONDS)
