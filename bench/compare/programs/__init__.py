"""The programs that run in the environments of the compared systems.

Each system has a module with `enqueue(number)`, and optionally `enqueue_many(numbers)`, `migrate()` and `clear()`.
`producer` needs `enqueue_task(name, number)` instead of `enqueue`.
The `COMPARE_…` environment variables configure them.
"""
