"""Every operation on tenants, tasks and plans. Views, admin pages and commands call these functions.

A *plan* is what the manual calls a schedule: a definition that submits a task at set times.
"""
