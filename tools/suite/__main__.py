"""Chooses the parts that a `make` target asks for, runs them and prints a summary."""

import argparse
import sys
import time
from dataclasses import replace

from tests.support import project_environments
from tools.steps import StepFailed, run_main
from tools.suite import parts, runner
from tools.suite.parts import Part
from tools.suite.preparation import chromium, compile_tests, prepare
from tools.suite.summary import summarize


def main() -> int:
    options, arguments = argument_parser().parse_known_args()
    prepare()
    if options.prepare:
        return 0
    began = time.monotonic()
    chosen = choose(options, arguments)
    if chromium() is None and any(part.needs_browser for part in chosen):
        print("skipped: the browser tests, which need Chromium   (apt-get install chromium-headless-shell)")
        chosen = [part for part in chosen if not part.needs_browser]
    if options.ci:
        compile_tests()

    results = [result for result in runner.run(chosen, arguments) if result.counts or result.has_failed]
    if not results:
        raise StepFailed("no test was selected", next_command="make test")
    print(f"\n{summarize(results, time.monotonic() - began, lists_every_file=options.ci or options.all)}")
    return int(any(result.has_failed for result in results))


def choose(options: argparse.Namespace, arguments: list[str]) -> list[Part]:
    """Return the parts that the options select. Tests that are named always run."""
    matrix = [part for name, group in parts.DJANGO_MATRIX.items() if options.only in (None, name) for part in group]
    names_tests = runner.names_paths(arguments) or any(argument.startswith(("-k", "--lf")) for argument in arguments)
    if options.fast:
        chosen = [parts.FAST]
    elif options.matrix:
        chosen = matrix
    elif names_tests:
        chosen = parts.WHOLE
    elif options.ci:
        chosen = parts.CI
    elif options.all:
        chosen = [*parts.WHOLE, *parts.ON_MYSQL, *matrix]
    else:
        chosen = parts.QUICK
    if options.mysql:
        chosen = [replace(part, mysql=options.mysql) for part in chosen if part.server == (parts.MYSQL, "")]
    return [
        part if part in matrix else replace(part, django=options.django or part.django)
        for part in chosen
        if options.engine in (None, part.engine)
    ]


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Run the tests; other arguments go to pytest.", allow_abbrev=False)
    parser.add_argument("--fast", action="store_true", help="run only the unit tests and the main workflow, on SQLite")
    parser.add_argument("--all", action="store_true", help="run the full suite")
    parser.add_argument("--ci", action="store_true", help="run the wider selection that CI runs")
    parser.add_argument("--matrix", action="store_true", help="test Django projects, wheels and Django 6.0")
    parser.add_argument("--only", choices=parts.DJANGO_MATRIX, help="run only this group of the matrix")
    parser.add_argument("--prepare", action="store_true", help="install the test dependencies and exit")
    parser.add_argument("--engine", choices=(parts.POSTGRESQL, parts.MYSQL, parts.SQLITE), help="use only this engine")
    parser.add_argument("--mysql", metavar="VERSION", help="run MariaDB's tests on this version of MySQL instead")
    parser.add_argument("--django", choices=project_environments.DJANGO_VERSIONS, help="use this version of Django")
    return parser


if __name__ == "__main__":
    sys.exit(run_main(main))
