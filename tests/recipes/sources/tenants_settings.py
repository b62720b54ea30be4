# This source follows the recipe's `settings.py`, which defines some of its names.
# ruff: noqa: F821
ALLOWED_HOSTS = [".shop.test"]
# The recipe has replaced TASKS, so this restores the test's own options, such as the server's port.
TASKS["default"]["OPTIONS"] |= OPTIONS
# With this limit, two tasks with the same fairness key cannot run at the same time.
TASKS["default"]["OPTIONS"]["QUEUE_LIMITS"] = {"default": {"key_max_running": 1}}
