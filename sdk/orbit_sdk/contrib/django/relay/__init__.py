"""Sends committed entries and commands to Orbit. Start with `relay.py`.

- A *round* is one pass over the outbox.
- A process that commits an entry *announces* it (see `outbox.wakeups`). Its datagram, the *wake-up*, reaches only a
  relay on the same machine. On PostgreSQL, it also sends a *notification*.
- Announcements can be lost, so a relay also *polls*: it begins a round when a wait has timed out.
- If Orbit's tables are beside the project's, the relay *delegates* its rounds to the embedded server.
"""

from orbit_sdk.contrib.django.relay.relay import Relay

__all__ = ["Relay"]
