"""Copies the `process_…` metrics into the files from which prometheus_client sums all processes. It otherwise computes
them only on demand.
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
            # A restarted process takes over its predecessor's file, so only the growth of its CPU time is added.
            if isinstance(metric, Counter):
                metric.inc(value - cpu_seconds)
                cpu_seconds = value
            else:
                metric.set(value)

    store()  # so that a scrape before the loop's first run includes them
    return Loop("process figures", STORE_SECONDS, store, load=load)


def _shared(family: Metric) -> Counter | Gauge:
    """Creates a metric that writes to the shared files.

    It is not registered, because the library's own collector already uses its name.
    """
    if family.type == "counter":
        return Counter(family.name, family.documentation, registry=None)
    mode: Final = "livemin" if family.name == "process_start_time_seconds" else "livesum"
    return Gauge(family.name, family.documentation, registry=None, multiprocess_mode=mode)
