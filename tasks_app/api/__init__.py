"""The HTTP API of tasks, batches, queues, plans and events. Start with `Endpoint`.

- A *principal* is a credential's identity and permissions. Each permission, such as `tasks:read`, is an *action*. Its
  *queue scope* is the queues that it is limited to, or None for all.
- A *document* is the JSON form of a domain object.
- A *cursor* says where a list continues. It is valid only for its *binding*: the list's name, namespace and filters.
- A plan has numbered versions, of which one is active. A *source* is a program that declares plans in its code.
"""
