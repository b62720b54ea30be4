"""Decides what a forked child keeps of its worker's state. The standard library has only private names for this."""

import atexit
import logging
import os
import sys
import threading
import weakref
from dataclasses import dataclass
from multiprocessing import process, util
from typing import Self

from orbit_sdk.worker.observers import errors_printed


@dataclass(frozen=True)
class LateState:
    """What the worker sets after it has forked the template: its node's address, and the mark of `orphans`."""

    environ: dict[str, str]
    mark: tuple[int, int]

    @classmethod
    def of_this_process(cls) -> Self:
        import resource  # not at the top: Windows lacks it

        own = {name: value for name, value in os.environ.copy().items() if name.lstrip("_").startswith("ORBIT_")}
        return cls(own, resource.getrlimit(resource.RLIMIT_RSS))

    def apply(self) -> None:
        import resource

        os.environ.update(self.environ)
        resource.setrlimit(resource.RLIMIT_RSS, self.mark)


def disown_resources(*, keeps_exit_handlers: bool) -> None:
    """Leave the worker's input, processes and temporary files to the worker."""
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    process._children.clear()  # type: ignore[attr-defined]
    util._finalizer_registry.clear()  # type: ignore[attr-defined]
    for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
        finalizer.atexit = False
    if not keeps_exit_handlers:
        atexit._clear()


def run_fork_handlers() -> None:
    """Libraries such as kombu register these with `multiprocessing`, to drop their inherited connections."""
    util._run_after_forkers()  # type: ignore[attr-defined]


def run_exit_handlers() -> None:
    """Do what the interpreter does at its exit, and send the errors and spans that are still buffered."""
    util._exit_function()  # type: ignore[attr-defined]
    with errors_printed("sending buffered errors"):
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.flush()
    with errors_printed("sending buffered spans"):
        trace = sys.modules.get("opentelemetry.trace")
        if trace and hasattr(provider := trace.get_tracer_provider(), "force_flush"):
            provider.force_flush()
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    logging.shutdown()
