"""The process that enqueues. It reads one JSON request per line, and replies with the start and end times."""

import importlib
import json
import sys
import time
from types import ModuleType


def main() -> None:
    replies, sys.stdout = sys.stdout, sys.stderr  # What a library prints must not be taken for a reply.
    system = importlib.import_module(sys.argv[1])
    for line in sys.stdin:
        action, *arguments = json.loads(line)
        began = time.monotonic()
        if action == "fill":
            fill(system, *arguments)
        else:
            getattr(system, action)(*arguments)
        print(json.dumps([began, time.monotonic()]), file=replies, flush=True)


def fill(system: ModuleType, count: int, bulk_size: int | None) -> None:
    """Enqueue the tasks numbered from 0 to `count` - 1, with the system's bulk call if it has one."""
    numbers = range(count)
    if bulk_size is None:
        for number in numbers:
            system.enqueue(number)
    else:
        for first in range(0, count, bulk_size):
            system.enqueue_many(numbers[first : first + bulk_size])


if __name__ == "__main__":
    main()
