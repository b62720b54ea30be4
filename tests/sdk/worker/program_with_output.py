"""A worker program whose tasks write to the console in every usual way."""

import logging
import threading
import warnings

from orbit_sdk import Context, Worker

worker = Worker.from_env(queues=["reports"])


def fail(text: str) -> None:
    raise ValueError(text)


@worker.handler("in_thread")
@worker.handler("in_process", process=True)
def noisy(ctx: Context, payload: str) -> None:
    print("printed", payload)
    warnings.warn(f"warned {payload}", stacklevel=1)
    thread = threading.Thread(target=fail, args=(f"uncaught {payload}",))
    thread.start()
    thread.join()
    fail(f"raised {payload}")


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    worker.run(json=True)
