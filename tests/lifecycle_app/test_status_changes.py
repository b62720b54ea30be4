"""Whoever applies the notifications in order arrives at the true status, after every transition."""

import dataclasses
import itertools
import random

import pytest

from lifecycle_app.domain import notifications, status_feed
from lifecycle_app.models import Notification
from lifecycle_app.states import Decision, IntentState
from tasks_app import ids
from tasks_app.errors import FailedPrecondition, Unavailable, UpstreamFailed
from tasks_app.instants import US_PER_SECOND, process_now_us
from tests.lifecycle_app.site import GID, Site, alive, confirm, failure, progress
from tests.support.receiver import Receiver

pytestmark = pytest.mark.each_engine


class Download:
    """One gid, with a method for each thing that can happen to it."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.nodes = [site.connect("first"), site.connect("second")]
        self.revisions = itertools.count(1)

    def truth(self) -> tuple[str, str] | None:
        if not self.site.has_intent(GID):
            return None
        return self.site.intent(GID).operation_id, self.site.shown(GID) if self.site.has_row(GID) else "DELETED"

    def possible_steps(self) -> list[str]:
        state = self.site.state(GID) if self.site.has_intent(GID) else IntentState.DELETED
        return {
            IntentState.DELETED: [
                *("accept", "refuse", "lose_answer", "recover_reserved", "recover_then_accept", "recover_then_refuse"),
                "release_then_accept",
            ],
            IntentState.UNKNOWN: ["look_up", "mark_submitted", "release"],
            IntentState.SUBMITTED: ["download", "complete", "reassign", "delete"],
            IntentState.DELETE_PENDING: ["fail_deletion", "delete", "confirm_deletion", "mark_deleted"],
        }[state]

    def accept(self):
        self.site.submitted(GID)

    def refuse(self, **meanwhile):
        self.site.play.will("submit", GID, "refuse")
        with pytest.raises(UpstreamFailed):
            self.site.create(GID, upstream=self.site.play.meanwhile(**meanwhile))

    def lose_answer(self):
        self.site.unknown(GID)

    def recover_reserved(self):
        with pytest.raises(Unavailable, match="the reservation was released"):
            self.site.create(GID, upstream=self.site.play.meanwhile(prepare=self._recover))

    def recover_then_accept(self):
        self.site.submitted(GID, upstream=self.site.play.meanwhile(submit=self._recover))

    def recover_then_refuse(self):
        self.refuse(submit=self._recover)

    def release_then_accept(self):
        with pytest.raises(FailedPrecondition):
            self.site.create(GID, upstream=self.site.play.meanwhile(submit=lambda: (self._recover(), self.release())))

    def look_up(self):
        self.site.reconcile(GID, Decision.LOOKUP)

    def mark_submitted(self):
        self.site.reconcile(GID, Decision.SUBMITTED)

    def release(self):
        self.site.reconcile(GID, Decision.NOT_SUBMITTED)

    def download(self):
        self._report(progress(GID, self.site.intent(GID).operation_id, 1))

    def complete(self):
        self._report(progress(GID, self.site.intent(GID).operation_id, 4))

    def reassign(self):
        self.site.reconcile(GID, Decision.REASSIGN)

    def delete(self):
        self.site.delete(GID)

    def fail_deletion(self):
        self._report(failure(GID, self.site.intent(GID).delete_operation_id))

    def confirm_deletion(self):
        self._report(confirm(GID, self.site.intent(GID).delete_operation_id))

    def mark_deleted(self):
        self.site.reconcile(GID, Decision.DELETED)

    def _recover(self):
        self.site.take_for_dead(GID)

    def _report(self, entry):
        """Sends the report, and repeats it under a new report ID, which must announce nothing."""
        holder = self.site.row(GID).storage_node_id or self.nodes[0].storage_node_id
        (node,) = [node for node in self.nodes if node.storage_node_id == holder]
        self.site.report(node, entry, revision=next(self.revisions))
        announced = self.site.notified(GID)
        self.site.report(node, entry, revision=next(self.revisions))
        assert self.site.notified(GID) == announced


@pytest.fixture
def receiver(site, settings):
    with Receiver() as receiver:
        settings.ORBIT = dataclasses.replace(settings.ORBIT, notify_url=receiver.url)
        yield receiver


def subscribed(site: Site) -> list[tuple[str, str]]:
    entries, _ = status_feed.read_feed(site.tenant.principal, after=0, limit=1000)
    return [(entry.operation_id, entry.status) for entry in entries]


def posted(receiver: Receiver) -> list[tuple[str, str]]:
    notifications.send_due()
    return [(body["operation_id"], body["status"]) for body in receiver.bodies]


def applied(messages: list[tuple[str, str]]) -> tuple[str, str] | None:
    return messages[-1] if messages and messages[-1][1] != "RELEASED" else None


def walk(site: Site):
    """Takes every step in every status that allows it, and yields the download after each."""
    download, choices = Download(site), random.Random(1)
    # These leave no intent behind. The rest of the walk repeats them over a tombstone.
    for step in "refuse recover_reserved recover_then_refuse release_then_accept lose_answer release accept".split():
        getattr(download, step)()
        yield download, step
    possible, tried = {("SUBMITTED", "complete")}, set()
    while possible - tried:
        alive(site.owner)  # On a slow machine, the walk outlasts one heartbeat.
        _, status = download.truth()
        pairs = [(status, step) for step in download.possible_steps()]
        possible.update(pairs)
        pair = choices.choice([pair for pair in pairs if pair not in tried] or pairs)
        getattr(download, pair[1])()
        tried.add(pair)
        yield download, pair
    assert len({status for status, _step in tried}) == 7


@pytest.mark.smoke
def test_subscribers_and_the_url_know_the_status_after_every_step(site, receiver):
    for download, step in walk(site):
        assert applied(subscribed(site)) == download.truth(), step
        assert applied(posted(receiver)) == download.truth(), step


def test_the_url_gets_what_subscribers_get(site, receiver):
    download = Download(site)
    for step in "lose_answer release accept complete reassign complete delete fail_deletion delete".split():
        getattr(download, step)()

    assert posted(receiver) == subscribed(site)
    assert [status for _, status in subscribed(site)] == [
        *("SUBMIT_UNKNOWN", "RELEASED", "SUBMITTED", "COMPLETE", "SUBMITTED", "COMPLETE"),
        *("DELETE_PENDING", "DELETE_FAILED", "DELETE_PENDING"),
    ]


def test_a_change_waits_until_the_url_has_accepted_the_earlier_ones_of_its_gid(site, receiver):
    receiver.answers = [500]
    site.submitted(GID)
    site.delete(GID)
    notifications.send_due()
    site.submitted(GID + 1)
    notifications.send_due()
    Notification.objects.filter(gid=GID, attempts=1).update(next_attempt_at=0)
    notifications.send_due()

    accepted = [(body["gid"], body["status"]) for body in receiver.bodies[1:]]
    assert [status for gid, status in accepted if gid == GID] == ["SUBMITTED", "DELETE_PENDING"]
    assert (GID + 1, "SUBMITTED") in accepted


def test_a_release_over_a_deleted_download_ends_with_that_deletion(site, receiver):
    site.deleted(GID)
    Notification.objects.all().delete()
    site.unknown(GID)
    site.reconcile(GID, Decision.NOT_SUBMITTED)

    assert [status for _, status in posted(receiver)] == ["SUBMIT_UNKNOWN", "RELEASED", "DELETED"]


def test_a_change_follows_one_that_committed_first_with_a_later_time(site):
    site.submitted(GID)
    Notification.objects.update(notification_id=ids.id_floor(process_now_us() + 60 * US_PER_SECOND))
    site.delete(GID)

    assert [status for _, status in subscribed(site)] == ["SUBMITTED", "DELETE_PENDING"]


def test_a_repeated_legacy_report_that_names_a_gid_twice_is_silent(site):
    site.old_row(GID, status="SUBMITTED")
    node = site.connect()
    for _ in range(2):
        site.report(node, progress(GID, None, 1), progress(GID, None, 4), revision=None, report_id=None)

    assert site.notified(GID) == ["DOWNLOADING", "COMPLETE"]
