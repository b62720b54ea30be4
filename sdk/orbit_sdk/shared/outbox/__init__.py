"""The rules that the SDK's relay and a server's relay both follow (docs/internals/decisions/two-relays.md).

A relay reads a project's outbox and sends its entries and commands to Orbit. Each row has a *destination*, which stands
for the `TASKS` alias that it is meant for, and a relay works on one destination. An entry is PENDING, SENT or REFUSED.
Canceled and superseded entries are stored as REFUSED, with an error code that says so.

During a deploy, the last release works on the same outbox, so a change here must be safe beside its rules.
"""
