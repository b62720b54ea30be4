"""Finds the outbox entries whose refusal or cancel may have been handled before a restore from a backup.

If an entry is older than the last recovery, its follow-up tasks get the time of that recovery as their restore token.
"""

from datetime import UTC, datetime
from functools import cached_property

from orbit_sdk.client.blocking import OrbitClient
from orbit_sdk.contrib.django.results.building import project_time
from orbit_sdk.encoding.jsoncodec import decode
from orbit_sdk.encoding.wire import Answer, get


class RestoredEntries:
    """It asks Orbit about the last recovery only once, so use a new instance for each batch."""

    def __init__(self, client: OrbitClient) -> None:
        self._client = client

    def token_of(self, request: str, created_at: datetime) -> str | None:
        token = self._last_recovery
        if token is None:
            return None
        recovered_at = datetime.fromtimestamp(int(token) / 1_000_000, UTC)
        if created_at < project_time(recovered_at):
            return token
        # The entry is newer than the recovery. It has a token only if the task that enqueued it had one.
        inherited: str | None = decode(request).get("restore_token")
        return inherited

    @cached_property
    def _last_recovery(self) -> str | None:
        return self._client.call(get("/v1/recovery", _read_token))


def _read_token(answer: Answer) -> str | None:
    token: str | None = answer.member("restore_token", str | None)
    return token
