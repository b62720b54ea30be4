"""The Django project of Orbit's server: settings, commands, the admin site's layout and login, and the server process.

node         one server process; the role `nodes` and ORBIT_NODE_ADDR, however, concern the lifecycle's storage nodes
role         something that a node serves, such as `api` or `workers`
drain        a node's graceful shutdown
application  a tenant; its queues are grouped in *namespaces*
project      a user's Django project, which may run a node as its child and forward admin requests to it
copy         a database that was duplicated from another, and would run the original's tasks again unless confirmed
"""

import sys

# The server and its libraries register things on import, so they ignore PYTHON_LAZY_IMPORTS, which NODE inherits.
sys.set_lazy_imports("normal")
