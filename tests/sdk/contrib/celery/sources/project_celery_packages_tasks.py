# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F401, F821
from celery.contrib.django.task import DjangoTask
from celery_once import QueueOnce
from celery_singleton import Singleton
from tenant_schemas_celery.task import headers_with_schema

REDIS = "redis://127.0.0.1:1"
happened = []


@shared_task(bind=True, orbit={"unique": True})
def rebuild(self, number):
    happened.append(self.request.get("_schema_name"))


def rebuild_for(schemas):
    for connection.schema_name in schemas:
        result = rebuild.apply_async([1], headers=headers_with_schema(None))
    return result


class Once(QueueOnce, DjangoTask):
    once_config = {"settings": {}}
    once_backend = mock.Mock(raise_or_lock=lambda *_, **__: happened.append("lock"))


def send_from_atomic_task(send):
    locking = app.task(name="locking", base=Once, shared=False)(echo.run)

    @app.task(name=f"sender{time.time()}", orbit={"atomic": True}, shared=False)
    def sender():
        transaction.on_commit(lambda: happened.append("commit"))
        send(locking)

    with in_test_case() as orbit, TestCase.captureOnCommitCallbacks(execute=True):
        sender.delay()
        orbit.run_pending()
