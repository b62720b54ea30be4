"""The HTTP clients."""

from typing import TYPE_CHECKING

from orbit_sdk.lazy import lazy_exports

if TYPE_CHECKING:
    from orbit_sdk.client.blocking import UNSET, OrbitClient, Unset
else:
    __getattr__ = lazy_exports(__name__, ["blocking"])

__all__ = ["UNSET", "OrbitClient", "Unset"]
