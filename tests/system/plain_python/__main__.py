"""Searches for workflows that differ from plain Python: `python -m tests.system.plain_python --minutes 60`."""

import argparse
import faulthandler
import itertools
import logging
import os
import sys
import tempfile
import time

import django
from django.core.management import call_command

HANG_SECONDS = 280


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.plain_python", description=__doc__)
    parser.add_argument("--minutes", type=float, default=1, help="how long to search")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, nargs="+", help="run only these seeds")
    parser.add_argument("--without", nargs="+", default=[], metavar="FEATURE", help="leave out programs with these")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        os.environ.update(DJANGO_SETTINGS_MODULE=f"{__package__}.settings", PLAIN_PYTHON_DIRECTORY=directory)
        django.setup()
        call_command("migrate", verbosity=0)
        logging.disable()  # The programs fail on purpose.
        return search(arguments)


def search(arguments):
    from tests.system.plain_python.search import Search

    searching = Search(arguments.without)
    started_at = time.monotonic()
    for origin, scenario in _scenarios(arguments):
        faulthandler.dump_traceback_later(HANG_SECONDS, exit=True)
        if trial := searching.attempt(scenario):
            print(f"{origin}, program {searching.programs}: {trial}\n", flush=True)
    faulthandler.cancel_dump_traceback_later()
    for situation, programs in sorted(searching.situations.items()):
        print(f"{programs:8} {situation}")
    print(f"{searching.programs} programs in {time.monotonic() - started_at:.0f} s, {searching.broken} with a finding")
    return 1 if searching.broken else 0


def _scenarios(arguments):
    from tests.system.plain_python.examples import EXAMPLES
    from tests.system.plain_python.search import scenarios_of

    ends_at = time.monotonic() + arguments.minutes * 60
    yield from EXAMPLES.items()
    for seed in arguments.seeds or itertools.count(arguments.first_seed):
        if not arguments.seeds and time.monotonic() >= ends_at:
            return
        for scenario in scenarios_of(seed):
            yield f"seed {seed}", scenario


if __name__ == "__main__":
    sys.exit(main())
