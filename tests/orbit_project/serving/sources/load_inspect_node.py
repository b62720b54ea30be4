import asyncio
import gc
import json
from collections import defaultdict
from unittest.mock import patch
from orbit_project.serving.processes import metrics
from orbit_project.serving.roles import ROLES, compose
from tasks_app.runtime.overload import UNLOADED

with patch("django.conf.settings.METRICS_ARE_SHARED", True), patch.object(metrics, "_shared"):
    node = compose(ROLES, is_multiprocess=False)
load = node.throttle.load
assert load is not UNLOADED

instances = defaultdict(list)
for item in gc.get_objects():
    instances[type(item).__name__].append(item)

loads = {
    "BoundedPool": [pool._load for pool in instances["BoundedPool"] if pool._billed_as is not None],
    "FairSelector": [selector.load for selector in instances["FairSelector"]],
    "WorkersHub": [hub.load for hub in instances["WorkersHub"]],
}
for name in ("Loop", "Batcher", "EventTail", "NodeGateway"):
    loads[name] = [item._load for item in instances[name]]

work = {loop.name: loop._work for loop in instances["Loop"]}
with patch("tasks_app.domain.plans.firing.fire_due", return_value=0) as fire_due:
    work["plans"]()
    loads["fire_due"] = fire_due.call_args.args
with patch("tasks_app.domain.core.sweeps.sweeps.sweep_due") as sweep_due:
    work["sweep"]()
    loads["sweep_due"] = sweep_due.call_args.args
with patch("tasks_app.domain.core.sweeps.sweeps.sweep_due") as sweep_due:
    asyncio.run(instances["Yields"][0]._requeue_after_delay("application"))
    loads["Yields"] = sweep_due.call_args.args

print(json.dumps({name: [one is load for one in found] for name, found in loads.items()}))
