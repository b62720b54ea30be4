"""The `process_…` metrics of a node with several processes: CPU seconds, memory and open files, added up.

prometheus_client has them only where a process keeps its metrics to itself. Here each process stores its own beside its
other metrics, under the usual names.
"""

from typing import Final

from prometheus_client import Counter, Gauge, Metric, ProcessCollector

from tasks_app.runtime.overload import UNLOADED, Load
from tasks_app.runtime.periodic import Loop

STORE_SECONDS = 2.0


def storing(load: Load = UNLOADED) -> Loop:
    """Stores what the system says about this process where `/metrics` reads the metrics of all."""
    read = ProcessCollector(registry=None).collect
    metrics = {figure.name: _shared(figure) for figure in read()}
    cpu_seconds = 0.0

    def store() -> None:
        nonlocal cpu_seconds
        for figure in read():
            metric, value = metrics[figure.name], figure.samples[0].value
            if isinstance(metric, Counter):  # it counts on from where the process before this one has stopped
                metric.inc(value - cpu_seconds)
                cpu_seconds = value
            else:
                metric.set(value)

    store()  # a scrape that comes before the loop's first round finds them too
    return Loop("process figures", STORE_SECONDS, store, load=load)


def _shared(figure: Metric) -> Counter | Gauge:
    """Not in the registry, which has a metric of this name that only this process would show."""
    if figure.type == "counter":
        return Counter(figure.name, figure.documentation, registry=None)
    mode: Final = "livemin" if figure.name == "process_start_time_seconds" else "livesum"
    return Gauge(figure.name, figure.documentation, registry=None, multiprocess_mode=mode)
