# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
from kombu import Exchange, Queue

INSTALLED_APPS.insert(0, "early.Early")
CELERY_IMPORTS = ["late"]
CELERY_ACCEPT_CONTENT = ["json", "pickle"]
CELERY_TASK_QUEUES = [
    Queue("celery"),
    Queue("video", Exchange("media", "topic"), "video.#"),
    Queue("large", Exchange("media", "topic"), "#.large"),
    Queue("mail", Exchange("post"), "letter"),
]
CELERY_TASK_ROUTES = {"routed.*": {"queue": "mail"}}
CELERY_TASK_ANNOTATIONS = {
    "*": {"orbit": {"fairness_key": "all"}},
    "jobs.tasks.annotated": {"orbit": {"fairness_key": "named"}},
}
