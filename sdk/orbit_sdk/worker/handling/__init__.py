"""The API that handlers use: the context, steps, child tasks and the task log."""
