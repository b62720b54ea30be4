"""The times with which the relays of every release submit the placeholder of a canceled outbox entry."""

PLACEHOLDER = {"delay_ms": 86_400_000, "expires_in_ms": 86_400_001}
# Moves all tasks into the past. Each parameter is the same number of microseconds.
BACKDATE_SQL = (
    "UPDATE orbit_task SET created_at = created_at - %s, available_at = available_at - %s,"
    " deadline_at = deadline_at - %s"
)
