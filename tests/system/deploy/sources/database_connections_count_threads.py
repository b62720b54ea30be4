import gc
from orbit_project.serving.roles import ROLES, compose
from tasks_app.runtime.periodic import Loop
from tasks_app.runtime.threads import BoundedPool

node = compose(ROLES, is_multiprocess=False)
pools = [item for item in gc.get_objects() if type(item) is BoundedPool]
loops = [item for item in gc.get_objects() if type(item) is Loop]
print(sum(pool.threads for pool in pools) + len(loops))
