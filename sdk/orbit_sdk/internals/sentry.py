"""The private option of Sentry's SDK, which only some versions have."""

from collections.abc import Mapping
from typing import Any


def configured_hook(options: Mapping[str, Any], name: str) -> Any:
    """In version 2, some hooks began as experiments."""
    return options.get(name) or (options.get("_experiments") or {}).get(name)
