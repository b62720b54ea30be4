"""Actions, and the form fields that they use.

GET shows an action's form and changes nothing, and POST performs the action. The form has three hidden fields:

- `key` is an idempotency key, so that a form that is submitted twice takes effect once.
- `seen` is the target's state when the form was rendered. If that has changed, the form is *stale*: the action is
  refused, and the form is shown again with the operator's edits.
- `shown` has a digest of each rendered value, which tells those edits from the other person's changes.
"""
