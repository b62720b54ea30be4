"""`python -m gallery.web STATE`: a web process that waits for the upgrade, and then tries every use of the SDK.

In the state `fresh` it has served no request yet, and in `warm` it has loaded its URLs. Each use gets a fork, so
that it finds none of the modules that another use loads.
"""

import multiprocessing
import sys
import time
from importlib import import_module
from pathlib import Path

import django
from django.conf import settings

from gallery import uses


def failed_uses(state):
    failed = []
    for use in uses.CELERY if settings.USES_CELERY else uses.DJANGO:
        places = {"web": use}
        if state == "warm":
            places["worker"] = lambda use=use: use_in_worker(use)
        for place, target in places.items():
            fork = multiprocessing.get_context("fork").Process(target=target, name=f"{use.__name__} ({state} {place})")
            fork.start()
            fork.join()
            if fork.exitcode:
                failed.append(fork.name)
    return failed


def use_in_worker(use):
    result = import_module("gallery.tasks").use.enqueue(use.__name__).wait(timeout=uses.SECONDS)
    assert result.status == "SUCCESSFUL", result.errors


def main(state):
    django.setup()
    if state == "warm":
        import_module(settings.ROOT_URLCONF)
    Path(f"{state}.started").touch()
    while not Path("upgraded").exists():
        time.sleep(0.05)
    if failed := failed_uses(state):
        sys.exit(f"These uses failed: {failed}")


if __name__ == "__main__":
    main(sys.argv[1])
