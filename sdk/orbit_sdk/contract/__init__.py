"""Code that both the SDK and the server contain, because neither package requires the other.

The server has this folder as `tasks_app.contract`. Modules here therefore import each other by relative names, and
import nothing else from Orbit, nor Django.

- A *declaration* is a `Message` class that describes a request, a document or a *frame* (one WebSocket message).
- A *replay* is a new task that repeats an ended one, its *original*.
- A *gather* (`ctx.gather`) is a step that submits many child tasks and waits for them.
- A *signature* is Celery's serialized call of a task, which can be an argument of another call.
"""
