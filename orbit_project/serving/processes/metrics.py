"""The `process_…` metrics of a multi-process node: total CPU seconds, memory and open files.

prometheus_client provides them only in single-process mode. Here each process stores its own values with its other
metrics, under the usual names.
"""

from typing import Final

from prometheus_client import Counter, Gauge, Metric, ProcessCollector

from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop

STORE_SECONDS = 2.0


def storing(load: Load = UNLOADED) -> Loop:
    """The loop that stores this process's resource usage where `/metrics` can read it."""
    read = ProcessCollector(registry=None).collect
    metrics = {family.name: _shared(family) for family in read()}
    cpu_seconds = 0.0  # as last stored

    def store() -> None:
        nonlocal cpu_seconds
        for family in read():
            metric, value = metrics[family.name], family.samples[0].value
            # The only counter is the CPU time. Just its growth is added, so that the total continues from that of the
            # process which this one replaces.
            if isinstance(metric, Counter):
                metric.inc(value - cpu_seconds)
                cpu_seconds = value
            else:
                metric.set(value)

    store()  # so that a scrape before the loop's first run includes them
    return Loop("process figures", STORE_SECONDS, store, load=load)


def _shared(family: Metric) -> Counter | Gauge:
    """Creates the metric that all processes share for `family`.

    It stays outside the registry, which already has one of this name for this process only.
    """
    if family.type == "counter":
        return Counter(family.name, family.documentation, registry=None)
    # `/metrics` combines the values of the living processes: it shows the earliest start, and sums the other gauges.
    mode: Final = "livemin" if family.name == "process_start_time_seconds" else "livesum"
    return Gauge(family.name, family.documentation, registry=None, multiprocess_mode=mode)
