# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from opentelemetry import _logs, metrics


class Provider(_logs.NoOpLoggerProvider, metrics.NoOpMeterProvider):
    def force_flush(self):
        print("flushed")


_logs.set_logger_provider(Provider())
metrics.set_meter_provider(Provider())
logging.root.addHandler(MemoryHandler(100, target=logging.FileHandler("log")))
logging.warning("worker")
inherited = tempfile.TemporaryDirectory(prefix="inherited-", dir=".")
atexit.register(print, "worker-exits")
template = Template()
in_child("own = tempfile.TemporaryDirectory(prefix='own-', dir='.'); atexit.register(logging.warning, 'child')")
print(*sorted(name.partition("-")[0] for name in os.listdir()))
