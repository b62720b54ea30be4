"""The rules that the SDK's relay and a node's relay both follow (docs/internals/decisions/two-relays.md).

Relays of different releases can work on one outbox at once, so a change here must be safe beside the earlier rules.
"""
