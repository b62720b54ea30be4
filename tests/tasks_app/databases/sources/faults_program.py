# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import sys
from tasks_app.databases.crash_points import FaultInjected, point

for number in range(4):
    try:
        point("other")
        point("here")
        print(number, flush=True)
    except FaultInjected as fault:
        print("fault", fault, flush=True)
