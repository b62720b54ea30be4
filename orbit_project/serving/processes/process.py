"""One process of `orbit_serve --processes N`.

`supervisor.py` starts it as `python -m orbit_project.serving.processes.process NUMBER ARGUMENT…` and sets the shared
metrics directory. The files there are named by NUMBER rather than by process id, so that a replacement process
continues the counters of its predecessor.
"""

import sys

from prometheus_client import values


def main() -> None:
    number, *arguments = sys.argv[1:]
    # This must run before importing any module that creates a metric.
    values.ValueClass = values.MultiProcessValue(lambda: number)
    from orbit_project.startup import CommandLine

    CommandLine(["manage.py", "orbit_serve", *arguments]).execute()


if __name__ == "__main__":
    main()
