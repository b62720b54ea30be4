"""Credentials for servers whose addresses are looked up when they are needed, because they can change.

The Django integration uses them for a project's own servers (the option `NODE`), and implements the two protocols.
"""

from dataclasses import dataclass, field, fields
from typing import Protocol, runtime_checkable

from orbit_sdk.client.transport import AsyncTransport, Transport
from orbit_sdk.credentials import Credentials


class Nodes(Protocol):
    def urls(self) -> list[str]:
        """The URLs of the running nodes, in the order to try. It can block, and raises ConnectionLost."""

    def transport(self) -> Transport: ...

    def async_transport(self) -> AsyncTransport: ...


@runtime_checkable
class ChoosesNode(Protocol):
    """A transport that chooses the node and the token of each request."""

    @property
    def last_route(self) -> Credentials | None:
        """The URL and the token of the last request that was answered."""


@dataclass(frozen=True)
class DiscoveredCredentials(Credentials):
    """Credentials with which clients and workers ask `nodes` for a server. `url` is only the configured address."""

    nodes: Nodes = field(kw_only=True, repr=False, compare=False)

    def for_running_node(self) -> Credentials:
        """Return plain credentials with the URL of a running node. Raises ConnectionLost."""
        values = {member.name: getattr(self, member.name) for member in fields(Credentials)}
        return Credentials(**{**values, "url": self.nodes.urls()[0]})
