"""Defines `Work`, a type of generator that lets blocking and async tasks share the code for workflows.

Running a step, waiting for a signal and gathering the results of child tasks are each written as one such generator.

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
Admit = Callable[[], None]  # Work calls this before it begins something new. It raises Cancelled after a cancel.
