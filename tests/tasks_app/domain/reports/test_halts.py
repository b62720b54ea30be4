"""Pages of halted sequences."""

from tasks_app.contract.rulings import Report
from tasks_app.domain.reports import halts
from tasks_app.models import SequencePlace
from tests.tasks_app import factories


def test_paging_continues_after_a_page_whose_sequences_have_just_ended(tenant):
    for key in ("first", "second"):
        factories.submit(tenant, sequence_key=key)
        factories.finish(factories.run_one(tenant), Report.FAILED, retryable=False)
    halted = halts.of_namespace(tenant.namespace_id, None)
    # This is what the second query sees if an operator dismisses the head after the first.
    SequencePlace.objects.filter(sequence_id=halted[0].pk).delete()

    ended, position = halts.page(halted, limit=1, after=None)
    following, end = halts.page(halted, limit=1, after=position)

    assert (ended, [halt.sequence_key for halt in following], end) == ([], ["second"], None)
