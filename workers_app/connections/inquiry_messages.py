"""Replies to `inquire`, with which a worker asks for a due inquiry, and to its `answer`.

An inquiry's *subject* is its queue, handler and kind. A worker's *declarations* say which kinds it can answer.
"""

from collections.abc import Collection, Iterable

from tasks_app.domain.inquiries import answering, asking
from tasks_app.domain.tenants.credentials import Principal
from tasks_app.rules.inquiries import Respondent, Subject
from tasks_app.runtime.threads import BoundedPool
from tasks_app.states import InquiryKind
from workers_app.protocol import server_messages
from workers_app.protocol.client_messages import Answer, Hello, Inquire
from workers_app.sessions import OpenedSession


class InquiryMessages:
    def __init__(self, principal: Principal, hello: Hello, opened: OpenedSession, pool: BoundedPool) -> None:
        self.is_enabled = hello.inquiries
        self._capabilities = opened.capabilities if hello.inquiries else {}
        declared = hello.capabilities()
        self.declarations = {handler_ref: declared[handler] for handler_ref, handler in self._capabilities.items()}
        self._respondent = Respondent(principal.credential_id, hello.worker_name, opened.queue_ids, self.declarations)
        self._handler_refs = frozenset(opened.capabilities)
        self._principal = principal
        self._pool = pool

    def can_answer_any(self, due: Iterable[Subject]) -> bool:
        return any(map(self._respondent.can_answer, due))

    def runs(self, subject: Subject) -> bool:
        """Whether the worker runs the subject's handler in its queue, even if it cannot answer the inquiry."""
        return subject.queue_id in self._respondent.queue_ids and subject.handler_ref in self._handler_refs

    async def reply_to(self, message: Inquire | Answer) -> str:
        return await self._pool.run(lambda: self._reply_to(message), key=self._principal.application_id)

    def _reply_to(self, message: Inquire | Answer) -> str:
        if isinstance(message, Answer):
            return server_messages.answered(re=message.seq, outcome=answering.answer(self._respondent, message.reply))
        question = asking.take(self._respondent)
        if question is None:
            return server_messages.inquired(re=message.seq)
        capability = self._capabilities[question.about.task.handler_ref]
        inquiry = server_messages.inquiry(question, capability, self._principal.policy, self._principal.queue_scope)
        return server_messages.inquired(re=message.seq, inquiry=inquiry)


def undeclared_subjects(due: Iterable[Subject], workers: Collection[InquiryMessages]) -> list[Subject]:
    """Returns the subjects of RESTORED inquiries that nobody will answer.

    Some worker runs their handler, but none has declared that it can tell whether such a task has already run.
    """
    return [
        subject
        for subject in due
        if subject.kind == InquiryKind.RESTORED
        and any(worker.runs(subject) for worker in workers)
        and not any(worker.can_answer_any([subject]) for worker in workers)
    ]
