"""Runs atomic tasks and steps, whose writes to the project's database commit exactly once.

Such *atomic work* runs in one transaction, which also writes a *completion record* with its result. A later attempt
finds that record and does not repeat the work. Start with `records.py`.
"""
