"""Places orders through the web processes without a pause, and remembers what each order was promised."""

import itertools
import json
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self
from urllib.parse import urlencode

REQUEST_SECONDS_MAX = 60.0
PAUSE_SECONDS = 0.3
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # Building one loads every root certificate.
OUTCOMES = {"ship": "FAILED", "remind": "CANCELED"}  # The other tasks succeed.


@dataclass(frozen=True)
class Order:
    number: int
    ids: dict[str, str]  # of the results, by task


def outcome_of(task: str) -> str:
    return OUTCOMES.get(task, "SUCCESSFUL")


def request(port: int, path: str, **query: str) -> Any:
    with OPENER.open(f"http://127.0.0.1:{port}/{path}?{urlencode(query)}", timeout=REQUEST_SECONDS_MAX) as response:
        return json.load(response)


class Customers:
    """Each order goes to the next web process, and every web process then reads the latest orders' results."""

    def __init__(self, ports: list[int]) -> None:
        self.orders: list[Order] = []
        self.failures: list[str] = []
        self._ports = list(ports)
        self._has_server = True
        self._ports_lock = threading.Lock()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def switch(self, old_port: int, new_port: int) -> None:
        """Returns when the old web process has answered its last request."""
        with self._ports_lock:
            self._ports[self._ports.index(old_port)] = new_port

    @contextmanager
    def only_ordering(self) -> Iterator[None]:
        """Only places orders during the block. Their reminders are canceled after it."""
        with self._ports_lock:
            self._has_server = False
            placed = len(self.orders)
        yield
        with self._ports_lock:
            self._has_server = True
            for order in self.orders[placed:]:
                self._cancel_reminder(order.number, self._ports[0])

    def _run(self) -> None:
        for number in itertools.count(1):
            if self._stopped.wait(PAUSE_SECONDS):
                return
            with self._ports_lock:
                try:
                    self._serve(number, self._ports[number % len(self._ports)])
                except Exception as error:
                    self.failures.append(f"a request for order {number} failed: {error!r}")

    def _serve(self, number: int, port: int) -> None:
        self.orders.append(Order(number, request(port, f"orders/{number}/place")))
        if self._has_server:
            self._cancel_reminder(number, port)
            for reading_port, order in itertools.product(self._ports, self.orders[-4::3]):
                self._read_results(order, reading_port)

    def _cancel_reminder(self, number: int, port: int) -> None:
        request(port, f"orders/{number}/cancel-reminder")

    def _read_results(self, order: Order, port: int) -> None:
        for task, status in request(port, f"orders/{order.number}/results", **order.ids).items():
            if status not in ("READY", "RUNNING", outcome_of(task)):
                self.failures.append(f"{task} of order {order.number} was shown as {status}")
