"""The process that enqueues. It reads one JSON request per line, and replies with the start and end times."""

import importlib
import json
import sys
import time


def main() -> None:
    replies, sys.stdout = sys.stdout, sys.stderr  # What a library prints must not be taken for a reply.
    system = importlib.import_module(sys.argv[1])
    for line in sys.stdin:
        action, *arguments = json.loads(line)
        began = time.monotonic()
        getattr(system, action)(*arguments)
        print(json.dumps([began, time.monotonic()]), file=replies, flush=True)


if __name__ == "__main__":
    main()
