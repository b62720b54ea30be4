# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401
import json
import os
import sys
import django

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from jobs.tasks import double, held


def value_of(task, result_id):
    result = task.get_result(result_id)
    result.wait(200)
    return result.return_value


for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)
