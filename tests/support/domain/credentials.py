"""The actions that a bootstrapped credential allows."""

DEFAULT_ACTIONS = {
    "tasks:submit", "tasks:read", "tasks:cancel", "tasks:reconcile", "tasks:replay", "queues:read", "queues:manage",
    "plans:read", "plans:manage", "operations:read", "operations:write", "tasks:signal",
}  # fmt: skip
