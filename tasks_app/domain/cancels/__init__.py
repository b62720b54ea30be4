"""The building blocks of every cancel, which `controls` and `workflows` combine into operations.

The core enters here:

    accept   `standing_cancels.StandingCancels`, and the `StandingCancel` that covers a new task
"""
