"""Pushes events to the subscribers of `/v1/events/connect` (docs/internals/decisions/event-feed.md)."""
