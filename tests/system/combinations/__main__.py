"""Searches for seeds that break a rule: `python -m tests.system.combinations --engine postgresql --minutes 60`."""

import argparse
import itertools
import os
import sys
import time
from collections import defaultdict


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.system.combinations", description=__doc__)
    parser.add_argument("--engine", choices=["postgresql", "mysql"], default="postgresql", help="mysql is MariaDB")
    parser.add_argument("--minutes", type=float, default=1, help="how long to search")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, nargs="+", help="run only these seeds, and print their traces")
    parser.add_argument("--traces", type=int, default=2, help="how many findings of each rule to shrink and print")
    parser.add_argument("--shrink-seconds", type=float, default=60, help="the time for shrinking one finding")
    arguments = parser.parse_args()
    os.environ.update(ORBIT_TEST_ENGINE=arguments.engine, DJANGO_SETTINGS_MODULE="tests.settings")

    import django

    django.setup()
    from django.db import connections

    from tests.support.fixtures import migrated_database

    with migrated_database("main"):
        try:
            return search(arguments)
        finally:
            connections.close_all()


def search(arguments):
    from tests.system.combinations.plans import plan_of
    from tests.system.combinations.runner import run, shrink

    seeds_by_rule, runs = defaultdict(list), 0
    ends_at = time.monotonic() + arguments.minutes * 60
    for seed in arguments.seeds or itertools.count(arguments.first_seed):
        if not arguments.seeds and time.monotonic() >= ends_at:
            break
        done = run(plan_of(seed))
        runs += 1
        if done.finding is None:
            if arguments.seeds:
                print(done, flush=True)
            continue
        rule, message = done.finding
        seeds_by_rule[rule].append(seed)
        print(f"seed {seed} breaks {rule}: {message.splitlines()[-1]}", flush=True)
        if arguments.seeds or len(seeds_by_rule[rule]) <= arguments.traces:
            stops_at = time.monotonic() + arguments.shrink_seconds
            print(shrink(done, lambda stops_at=stops_at: time.monotonic() >= stops_at), end="\n\n", flush=True)
    print(f"{runs} runs on {arguments.engine}, {sum(map(len, seeds_by_rule.values()))} with a finding")
    for rule, seeds in seeds_by_rule.items():
        print(f"{rule}: seeds {' '.join(map(str, seeds))}")
    return 1 if seeds_by_rule else 0


if __name__ == "__main__":
    sys.exit(main())
