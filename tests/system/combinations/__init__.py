"""A seeded property test that combines the features of a Django project (docs/internals/testing.md).

Start with the first two files.

    runner.py        carries out a plan, and shrinks one that breaks a rule
    rules.py         what must hold, whatever the plan is
    plans.py         turns a seed into steps
    dice.py          random choices that survive shrinking
    options.py       generates the options of tasks and queues
    actions.py       what a step can do; `cancels.py` and `operators.py` have more
    admin_site.py    sends the admin site's forms
    runbook.py       brings every task to an end after the last step
    world.py         the project, its relays and workers, and the server's periodic jobs
    project.py       the task functions
    tenants.py       the tenants of the project
    workers.py       a worker that moves one message at a time
    history.py       what has happened to each call and task
    installation.py  runs the server in this process, with a controlled clock and small batches
"""
