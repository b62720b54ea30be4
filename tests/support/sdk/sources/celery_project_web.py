# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import json
import sys
import traceback
import django
import jobs

django.setup()
from jobs import tasks

for line in sys.stdin:
    try:
        value = eval(line, vars(tasks))
    except Exception as error:
        traceback.print_exc()
        value = {"raised": f"{type(error).__name__}: {error}"}
    print(json.dumps(value, default=repr), flush=True)
