"""The programs that run in the environments of the compared systems.

Each system has a module with `enqueue(number)`, and optionally `enqueue_many(numbers)`, `migrate()` and `clear()`.
The `COMPARE_…` environment variables configure them.
"""
