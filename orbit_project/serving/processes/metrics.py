"""Provides the `process_…` metrics (CPU seconds, memory and open files) for a node with several processes.

`/metrics` combines the files in which each process stores its counters and gauges. prometheus_client computes its own
`process_…` metrics on demand, so they never reach those files. This module copies them into metrics of the same names.
"""

from typing import Final

from prometheus_client import Counter, Gauge, Metric, ProcessCollector

from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop

STORE_SECONDS = 2.0


def storing(load: Load = UNLOADED) -> Loop:
    read = ProcessCollector(registry=None).collect
    metrics = {family.name: _shared(family) for family in read()}
    cpu_seconds = 0.0

    def store() -> None:
        nonlocal cpu_seconds
        for family in read():
            metric, value = metrics[family.name], family.samples[0].value
            # The only counter is the CPU time. A restarted process takes over its predecessor's file, so the counter
            # may not begin at zero. Adding only the growth since the last run keeps the earlier total.
            if isinstance(metric, Counter):
                metric.inc(value - cpu_seconds)
                cpu_seconds = value
            else:
                metric.set(value)

    store()  # so that a scrape before the loop's first run includes them
    return Loop("process figures", STORE_SECONDS, store, load=load)


def _shared(family: Metric) -> Counter | Gauge:
    """Creates the metric that all processes share for `family`.

    It is not registered, because the library's collector already has this name in the default registry. A metric writes
    to the shared directory whether it is registered or not.
    """
    if family.type == "counter":
        return Counter(family.name, family.documentation, registry=None)
    mode: Final = "livemin" if family.name == "process_start_time_seconds" else "livesum"
    return Gauge(family.name, family.documentation, registry=None, multiprocess_mode=mode)
