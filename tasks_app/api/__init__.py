"""The HTTP API of tasks, batches, queues, plans and events. Start with `Endpoint`.

- A *principal* is a credential's identity and permissions. Each permission, such as `tasks:read`, is an *action*. Its
  *queue scope* is the queues that it is limited to, or None for all.
- A *document* is the JSON form of a domain object.
- A *cursor* says where a list continues. It is valid only for its *binding*: the list's name, namespace and filters.
- A *plan* submits a task on a schedule. It has numbered versions, of which one is active. A *firing* records what
  happened at one of its times, and a *source* is a program that declares plans in its code.
- A *flow* is a task that only coordinates its children, which are always canceled with it.
"""
