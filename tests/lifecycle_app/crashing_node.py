"""`manage.py …` that dies at one crash point after another, and loads Django only once for all of its lives.

Each life is a process of its own, with the next point of `CRASH_POINTS` armed. How it ended is a line in the log, and
the next begins at a SIGUSR1. The life after the last point is an ordinary one.
"""

import json
import os
import signal
import sys

import django
from django.urls import get_resolver

from orbit_project.command import main
from tasks_app import faults

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.environ["DJANGO_SETTINGS_MODULE"] = "orbit_project.settings"
    django.setup()
    get_resolver().check()
    signal.signal(signal.SIGTERM, lambda *unused: sys.exit(1))
    for point in os.environ["CRASH_POINTS"].split():
        if (child := os.fork()) == 0:
            faults.point = faults._Armed(point)
            break
        try:
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        except SystemExit:  # the test has failed, and stops its nodes
            os.kill(child, signal.SIGKILL)
            raise
        print(json.dumps({"life_ended": status}))
        while signal.sigtimedwait([signal.SIGUSR1], 60) is None:
            continue
    main()
