"""Decides what a forked child keeps of its worker's state."""

import logging
import os
import sys
from dataclasses import dataclass
from typing import Self

from orbit_sdk.internals import python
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
    python.forget_children_and_finalizers()
    if not keeps_exit_handlers:
        python.forget_atexit_handlers()


def run_exit_handlers() -> None:
    """Do what the interpreter does at its exit, and send the errors and spans that are still buffered."""
    python.run_finalizers()
    with errors_printed("sending buffered errors"):
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.flush()
    with errors_printed("sending buffered spans"):
        trace = sys.modules.get("opentelemetry.trace")
        if trace and hasattr(provider := trace.get_tracer_provider(), "force_flush"):
            provider.force_flush()
    python.join_threads()
    python.run_atexit_handlers()
    logging.shutdown()
