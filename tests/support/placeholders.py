"""The times with which relays before 2.0 submit the placeholder of a canceled outbox entry."""

PLACEHOLDER = {"delay_ms": 86_400_000, "expires_in_ms": 86_400_001}
