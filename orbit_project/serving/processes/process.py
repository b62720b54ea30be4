"""One process of `orbit_serve --processes N`, which `supervisor.py` starts.

Its first argument is its number. That names its metrics files, so that a replacement continues the counters of its
predecessor.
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
