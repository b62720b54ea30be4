"""Defines `Work`, the generator in which a step, a wait or a gather is written once for threads and coroutines.

The generator does no I/O itself. It yields a future, which resolves when Orbit has committed a record, or a `Call`. Its
driver waits for the future or makes the call (see `steps.perform` and `steps.aperform`), and sends back the result.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Call:
    """A function call. In a coroutine, one that `blocks` is moved to a thread."""

    function: Callable[..., Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    blocks: bool = False


Work = Generator[Future[Any] | Call, Any, Any]
