"""Measures the server time of admin pages, and exits with status 1 if a median exceeds the limit.

With --growth-from, it instead counts the work of calls, commands and jobs in two databases of different sizes.

Use a scratch database that `manage.py orbit_example_week` has filled: the benchmark adds users and other rows to it.
"""

import argparse
import os
import sys

import django

from bench.admin_pages import growth_report

USERS = ("superuser", "largest", "smallest")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.admin_pages", description=__doc__)
    parser.add_argument("database_url", help="for example mysql://orbit@127.0.0.1:3306/orbit")
    parser.add_argument(
        "--user",
        choices=USERS,
        action="append",
        help="a superuser, or an operator of the largest or the smallest application (default: all three)",
    )
    parser.add_argument("--only", default="", metavar="REGEX", help="only pages or cases that match")
    parser.add_argument(
        "--growth-from",
        metavar="SMALL_URL",
        help="exit with status 1 if a case does more than twice the work that it does in this smaller database",
    )
    parser.add_argument("--samples", type=int, default=3, help="requests per page (default: 3)")
    parser.add_argument("--limit-ms", type=float, default=300, help="the limit for a page's median (default: 300)")
    parser.add_argument("--sql", action="store_true", help="print the slowest statement of each page over the limit")
    parser.add_argument(
        "--add-extremes",
        action="store_true",
        help="first add 100,000 ready tasks to the largest queue, and 10,000 children to a task. They are not removed.",
    )
    parser.add_argument(
        "--add-keys",
        nargs=2,
        type=int,
        metavar=("KEYS", "TASKS"),
        help="first add KEYS fairness keys with TASKS ready tasks each to the largest queue. They are not removed.",
    )
    options = parser.parse_args()
    if options.samples < 1:
        parser.error("--samples must be at least 1")
    if options.add_keys and min(options.add_keys) < 1:
        parser.error("--add-keys needs two numbers of at least 1")

    os.environ.update(
        DJANGO_SETTINGS_MODULE="orbit_project.settings",
        ORBIT_DATABASE_URL=options.database_url,
        ORBIT_DEBUG="0",
        ORBIT_SECRET_KEY="a-long-key-that-only-benchmarks-ever-use",
        ORBIT_ALLOWED_HOSTS="testserver",
        ORBIT_LOG_LEVEL="ERROR",
    )
    if options.growth_from:
        return 0 if growth_report.report(options.growth_from, options.database_url, options.only) else 1
    django.setup()
    from bench.admin_pages import extremes, timing

    if options.add_extremes:
        extremes.add()
    if options.add_keys:
        extremes.add_keys(*options.add_keys)
    results = []
    for user in options.user or USERS:
        for result in timing.measure(user, options.only, options.samples):
            results.append(result)
            if result.median_ms > options.limit_ms:
                print(timing.describe(result, with_sql=options.sql), flush=True)
    if not results:
        parser.error("--only matches no page")
    return 0 if timing.report(results, options.limit_ms) else 1


if __name__ == "__main__":
    sys.exit(main())
