"""Every operation on tenants, tasks and plans.

`core` has the path of a plain task. Each of the others is a feature:

    limits, fairness     quotas, start rates, pauses and resource keys; sharing a queue among fairness keys
    sequences, merging   tasks that run in order; calls that share a unique key or a debounce key
    workflows            steps, waits, signals and children
    cancels, controls    the parts of every cancel; canceling, replaying and hastening tasks
    inquiries, unknown   resolving UNKNOWN tasks, by asking a worker or in groups
    plans                schedules
    queries, reports     reading tasks and events; figures for the admin site and the API
    tenants, operators   applications, namespaces, queues and credentials; the users of the admin site
    webhooks, alerts     telling others about outcomes and problems
    retention, upkeep    deleting old rows; measurements and consistency checks
    recovery             making a restored database safe to use

- A *principal* is what a caller may do: its actions, and its *scope*, the queues that it may use.
- A *permit* is the room for one task under a `max_running` or a resource key's limit.
- A replay's *original* is the task that it repeats.
- A *bookmark* says where a read of an index can start, so that it skips dead rows on PostgreSQL.
"""
