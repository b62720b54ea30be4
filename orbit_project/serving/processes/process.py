"""One of the processes of `orbit_serve --processes N`: `python -m orbit_project.serving.processes.process NUMBER
ARGUMENT…`.

Started by `supervisor.py`, which also names the directory where all of them keep their metrics. The files there go by
the number and not by the process id, so that a process counts on from where the one whose place it takes has stopped.
"""

import sys

from prometheus_client import values


def main() -> None:
    number, *arguments = sys.argv[1:]
    # Before anything is imported that makes a metric.
    values.ValueClass = values.MultiProcessValue(lambda: number)
    from django.core.management import execute_from_command_line

    execute_from_command_line(["manage.py", "orbit_serve", *arguments])


if __name__ == "__main__":
    main()
