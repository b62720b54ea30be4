"""The programs that run in the environments of the compared systems.

Each system has a module with `enqueue_task(name, number)`, which `producer` calls. Some workloads also need
`enqueue_many(numbers, name)`, and a system whose tables Django does not create has `migrate()`.
The `COMPARE_…` environment variables configure them.
"""
