"""Places orders through the web processes without a pause, and remembers what each order was promised."""

import itertools
import json
import threading
import urllib.request
from dataclasses import dataclass
from typing import Any, Self
from urllib.parse import urlencode

REQUEST_SECONDS_MAX = 60.0
PAUSE_SECONDS = 0.3
OUTCOMES = {"ship": "FAILED", "remind": "CANCELED"}  # The other tasks succeed.


@dataclass(frozen=True)
class Order:
    number: int
    ids: dict[str, str]  # of the results, by task
    is_ordered: bool  # The code that placed it uses tags and sequences.
    expects_apology: bool


def outcome_of(task: str) -> str:
    return OUTCOMES.get(task, "SUCCESSFUL")


def request(port: int, path: str, **query: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/{path}?{urlencode(query)}", timeout=REQUEST_SECONDS_MAX) as response:
        return json.load(response)


class Customers:
    """Each order goes to the next web process, and every web process then reads the latest orders' results."""

    def __init__(self, ports: list[int]) -> None:
        self.orders: list[Order] = []
        self.failures: list[str] = []
        self._ports = list(ports)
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

    def _run(self) -> None:
        for number in itertools.count(1):
            if self._stopped.wait(PAUSE_SECONDS):
                return
            with self._ports_lock:
                try:
                    self._place_order(number, self._ports[number % len(self._ports)])
                    for port, order in itertools.product(self._ports, self.orders[-4::3]):
                        self._read_results(order, port)
                except Exception as error:
                    self.failures.append(f"a request for order {number} failed: {error!r}")

    def _place_order(self, number: int, port: int) -> None:
        answer = request(port, f"orders/{number}/place")
        order = Order(number, answer["ids"], answer["is_ordered"], expects_apology=True)
        self.orders.append(order)
        request(port, f"orders/{number}/cancel-reminder", id=order.ids["remind"])

    def _read_results(self, order: Order, port: int) -> None:
        answer = request(port, f"orders/{order.number}/results", **order.ids)
        unfinished = ["READY", "RUNNING"]
        if order.is_ordered and not answer["uses_1_9"]:
            # A web process of 1.8.0 shows the temporary refusal by a relay of 1.8.0. No later code takes part in that.
            unfinished.append("REFUSED")
        for task, status in answer["statuses"].items():
            if status not in (*unfinished, outcome_of(task)):
                self.failures.append(f"{task} of order {order.number} was shown as {status}")
