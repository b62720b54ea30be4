"""Stops a release's node, and migrates its database with many tasks.

Reports the duration of each migration, and errors. Then it starts a node of the current code, and checks that it
finishes tasks. Exits with status 1 if there was an error. Logs are written to var/logs.
"""

import argparse
import sys
from contextlib import ExitStack

from bench.place import BUFFER_POOL
from bench.upgrade import procedure
from tests.releases.archive import RELEASES, latest
from tests.support.mariadb import start_private_mariadb
from tools.steps import run_main


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.upgrade", description=__doc__)
    parser.add_argument(
        "database_url",
        nargs="?",
        help="an empty MariaDB or MySQL database, which is left filled (default: a private MariaDB server)",
    )
    parser.add_argument("--tasks", type=int, default=1_000_000, help="stored tasks of 1 KiB (default: 1000000)")
    parser.add_argument("--release", choices=RELEASES, default=latest(), help="the old release (default: %(default)s)")
    options = parser.parse_args()
    if options.tasks < 1:
        parser.error("--tasks must be at least 1")
    if options.database_url and not options.database_url.startswith("mysql://"):
        parser.error("database_url must start with mysql://")

    with ExitStack() as stack:
        url = options.database_url or stack.enter_context(start_private_mariadb(buffer_pool=BUFFER_POOL)).url
        errors = procedure.run(url, options.release, options.tasks)
    print(f"Errors: {errors.total()}")
    for error, count in errors.most_common():
        print(f"  {count} x {error}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(run_main(main))
