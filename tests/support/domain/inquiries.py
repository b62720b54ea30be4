"""A worker that loses tasks and answers inquiries about them."""

from typing import Any

from tasks_app.domain.core.attempts import attempts
from tasks_app.domain.core.claims.claims import Offer
from tasks_app.domain.inquiries import answering, asking
from tasks_app.models import Handler
from tasks_app.rules.attempt_items import Answer, Declaration, StartItem
from tasks_app.rules.inquiries import Reply, Respondent
from tasks_app.states import Finding
from tests.tasks_app import factories as f
from tests.tasks_app.factories import Tenant

RECONCILES, ATOMIC = Declaration(reconcile_after_ms=120_000), Declaration(is_atomic=True)


class Worker:
    """A worker that declares the same for all handlers."""

    def __init__(self, tenant: Tenant, declared: Declaration) -> None:
        self.tenant, self.declared = tenant, declared

    @property
    def respondent(self) -> Respondent:
        handlers = dict.fromkeys(Handler.objects.values_list("pk", flat=True), self.declared)
        return Respondent(self.tenant.credential_id, "worker", (self.tenant.queue_id,), handlers)

    def start(self) -> Offer:
        offer = f.claim_one(self.tenant, supports_steps=True)
        starter = f.starter(self.tenant, supports_steps=True, declarations=self.respondent.handlers)
        assert attempts.move([StartItem(f.held(offer), starter)])[0].answer is Answer.STARTED
        return offer

    def run(self, **fields: Any) -> Offer:
        f.submit(self.tenant, **fields)
        return self.start()

    def lose(self, **fields: Any) -> Offer:
        offer = self.run(**fields)
        f.lose(offer)
        return offer

    def take(self) -> asking.Question | None:
        return asking.take(self.respondent)

    def answer(self, finding: Finding, question: asking.Question | None = None, **more: Any) -> Answer:
        question = question or self.take()
        assert question is not None
        return answering.answer(self.respondent, Reply(f.id_of(question.about), question.call, finding, **more)).status


def let_pass(seconds: int) -> None:
    columns = ("opened_at", "heard_at", "runs_until", "due_at")
    f.execute("UPDATE orbit_inquiry SET " + ", ".join(f"{name} = {name} - {seconds * f.SECOND}" for name in columns))
    f.execute(f"UPDATE orbit_task SET updated_at = updated_at - {seconds * f.SECOND}")
