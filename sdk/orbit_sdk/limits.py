"""Limits that the SDK checks before it sends."""

from orbit_sdk.shared.limits import *  # noqa: F403

# The times of the placeholder that a relay submits for a task that was canceled in the outbox. It expires 1 ms after it
# becomes due, so it does not run even if the cancel is refused. The server recognizes a placeholder by these values.
PLACEHOLDER_DELAY_MS = 86_400_000
PLACEHOLDER_EXPIRES_IN_MS = PLACEHOLDER_DELAY_MS + 1
