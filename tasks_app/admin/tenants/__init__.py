"""Admin pages of applications, namespaces, queues, task functions, fairness keys, credentials and webhooks.

`@ACTIONS.add(name, title, effect, …)` makes a function an `AdminAction`. It is refused if the value of its `seen`
changes while the form is open. `allowed` checks the operator's right and tenant, and returns the principal with which
to call the domain.

- A *task function* is a handler with all its versions. A `Handler` row is one version.
- A credential's `actions` are its permissions in the API. A *derived* credential has a token that a Django project
  computes from its SECRET_KEY, so it cannot be rotated here.
"""
