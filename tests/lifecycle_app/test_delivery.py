"""Who is told what, where, and how often; and which connection of a node counts."""

import pytest
from django.db.models import F

from lifecycle_app.domain import delivery, storage_nodes
from lifecycle_app.domain.ownership import Owner
from lifecycle_app.models import LifecycleTask, StorageNode
from lifecycle_app.states import AckResult, CommandAction, StorageProtocol
from tasks_app.errors import FailedPrecondition, PermissionDenied, Unauthenticated
from tasks_app.instants import process_now_us
from tasks_app.models import Credential, Node
from tests.lifecycle_app.site import Site, alive, make_site, new_id, progress
from tests.support.in_turn import in_turn
from tests.tasks_app.factories import make_tenant, revoke

V2 = StorageProtocol.V2


def assigned(site: Site) -> dict[int, str | None]:
    delivery.assign_waiting([site.namespace_id])
    return dict(LifecycleTask.objects.filter(namespace_id=site.namespace_id).values_list("gid", "storage_node__name"))


class TestChoosingTheNode:
    @pytest.mark.smoke
    def test_the_connected_one_with_the_fewest_unfinished_rows(self, site: Site):
        site.connect("a")
        site.connect("b")
        for gid in range(1, 5):
            site.submitted(gid)
        chosen = assigned(site)
        assert sorted(chosen.values(), key=str) == ["a", "a", "b", "b"]

    def test_finished_rows_are_no_load(self, site: Site):
        a = site.connect("a")
        intent = site.submitted(1)
        assigned(site)
        site.report(a, progress(1, intent.operation_id, 4))
        site.connect("b")
        site.submitted(2)
        site.submitted(3)
        assert sorted([assigned(site)[2], assigned(site)[3]], key=str) == ["a", "b"]

    def test_it_stays_when_another_is_idle_or_the_chosen_one_leaves(self, site: Site):
        a = site.connect("a")
        site.submitted(1)
        assert assigned(site) == {1: "a"}
        storage_nodes.disconnected(a)
        b = site.connect("b")
        assert assigned(site) == {1: "a"}
        assert site.commands(b) == []

    def test_nobody_connected_means_that_the_row_waits(self, site: Site):
        site.submitted(1)
        assert assigned(site) == {1: None}
        node = site.connect("late")
        assert [command.gid for command in site.commands(node)] == [1]

    def test_no_node_is_chosen_whose_orbit_node_is_gone_silent_or_restarted_nor_one_of_another_namespace(self, site):
        gone, silent, restarted = alive(), alive(seconds_ago=31), alive()
        for owner in (gone, silent, restarted):
            site.connect(f"on {owner.node_id}", owner=owner)
        Node.objects.filter(node_id=gone.node_id).delete()
        alive(Owner(restarted.node_id, new_id()))
        make_site(site.play).connect("of another namespace")
        site.submitted(1)
        assert assigned(site) == {1: None}

    def test_an_imported_row_that_names_its_node_is_deleted_there_even_if_another_is_idle(self, site: Site):
        holder, idle = site.connect("holder"), site.connect("idle")
        site.old_row(1, storage_node_id=holder.storage_node_id)
        site.old_row(2, storage_node_id=holder.storage_node_id, status="DOWNLOADING", progress=0)
        delete_id = site.delete(1)
        assert site.commands(idle) == []
        assert [(c.action, c.operation_id) for c in site.commands(holder)] == [(CommandAction.DELETE, delete_id)]

    def test_an_imported_row_without_a_node_is_not_deleted_until_one_of_several_reports_it(self, site: Site):
        holder, other = site.connect("holder"), site.connect("other")
        site.old_row(1)
        with pytest.raises(FailedPrecondition, match="no storage node has reported"):
            site.delete(1)

        site.report(holder, progress(1, None, 4))
        delete_id = site.delete(1)

        assert site.commands(other) == []
        assert [(c.action, c.operation_id) for c in site.commands(holder)] == [(CommandAction.DELETE, delete_id)]

    def test_a_row_that_is_deleted_before_it_was_sent_gets_a_node_and_is_only_deleted(self, site: Site):
        site.submitted(1)
        delete_id = site.delete(1)
        node = site.connect()
        assert [(c.action, c.operation_id) for c in site.commands(node)] == [(CommandAction.DELETE, delete_id)]


class TestSending:
    def test_only_what_is_waiting_is_looked_for_on_idle_connections(self, site: Site):
        a, b = site.connect("a"), site.connect("b")
        assert delivery.with_work([a, b]) == []
        site.submitted(1)
        delivery.assign_waiting([site.namespace_id])
        (busy,) = delivery.with_work([a, b])
        assert delivery.take_commands(busy, V2)
        assert delivery.with_work([a, b]) == []

    def test_a_connection_that_was_replaced_takes_nothing(self, site: Site):
        site.submitted(1)
        old, new = site.connect("a"), site.connect("a")
        assert site.commands(old) == []
        assert [command.gid for command in site.commands(new)] == [1]

    def test_more_than_a_batch_leaves_in_batches(self, site: Site, monkeypatch):
        monkeypatch.setattr(delivery, "DELIVERY_BATCH", 2)
        for gid in range(1, 6):
            site.submitted(gid)
        node = site.connect()
        sent = []
        while commands := site.commands(node):
            assert len(commands) <= 2
            sent += [command.gid for command in commands]
        assert sent == [1, 2, 3, 4, 5]


class TestConnections:
    def test_a_node_is_made_at_its_first_authenticated_identity(self, site: Site):
        assert StorageNode.objects.count() == 0
        connected = site.connect("node-1")
        row = StorageNode.objects.get()
        assert (row.name, row.connection_id, row.protocol) == ("node-1", connected.connection_id, "V2")
        assert row.credential_id == site.tenant.credential_id
        assert row.disconnected_at is None

    def test_a_newer_connection_takes_the_place_of_the_older_and_the_older_cannot_end_it(self, site: Site):
        old, new = site.connect("node-1"), site.connect("node-1")
        assert StorageNode.objects.count() == 1
        assert storage_nodes.replaced([old, new]) == {old}
        storage_nodes.disconnected(old)
        assert StorageNode.objects.get().connection_id == new.connection_id
        assert storage_nodes.negotiated(old, V2) is False
        storage_nodes.disconnected(new)
        row = StorageNode.objects.get()
        assert row.connection_id is None and row.disconnected_at is not None

    def test_a_connection_that_its_process_does_not_have_is_ended_and_gets_no_rows(self, site: Site):
        """Its end could not be written down, because the database was away."""
        ghost, young, had = (site.connect(name) for name in ("a-ghost", "b-young", "c-had"))
        elsewhere = site.connect("d-elsewhere", owner=alive())
        StorageNode.objects.exclude(name="b-young").update(connected_at=F("connected_at") - 11_000_000)
        storage_nodes.clear_stale_connections(site.owner, [had])
        connections = dict(StorageNode.objects.values_list("name", "connection_id"))
        assert connections == {
            "a-ghost": None, "b-young": young.connection_id, "c-had": had.connection_id,
            "d-elsewhere": elsewhere.connection_id,
        }  # fmt: skip
        site.submitted(7)
        assert site.commands(ghost) == []
        assert site.row(7).storage_node_id != ghost.storage_node_id

    def test_without_the_action_nobody_connects(self, site: Site):
        with pytest.raises(PermissionDenied):
            storage_nodes.authenticate_node(make_tenant(actions=["tasks:read", "operations:write"]).token)
        assert StorageNode.objects.count() == 0

    @in_turn("token", ["", "orbit_nonsense"])
    def test_without_a_valid_token_nobody_connects(self, site: Site, token):
        with pytest.raises(Unauthenticated):
            storage_nodes.authenticate_node(token)

    def test_a_token_of_another_namespace_inside_the_identity_is_refused(self, site: Site):
        other = make_tenant()
        with pytest.raises(PermissionDenied):
            storage_nodes.connect(site.tenant.principal, "n", token=other.token, owner=site.owner)

    def test_a_revoked_credential_ends_the_connection(self, site: Site):
        connected = site.connect()
        assert storage_nodes.without_credential([connected]) == set()
        revoke(site.tenant)
        assert storage_nodes.without_credential([connected]) == {connected}

    def test_an_expired_credential_ends_it_too(self, site: Site):
        connected = site.connect()
        for seconds, ended in ((60, set()), (-1, {connected})):
            expiry = {"created_at": 0, "expires_at": process_now_us() + seconds * 1_000_000}
            Credential.objects.filter(pk=connected.credential_id).update(**expiry)
            assert storage_nodes.without_credential([connected]) == ended

    def test_the_same_gid_reported_by_another_namespaces_node_is_unknown(self, site: Site):
        intent = site.submitted(7)
        stranger = make_site(site.play).connect("node-1")
        assert site.report(stranger, progress(7, intent.operation_id, 4)) is AckResult.IGNORED
        assert site.shown(7) == "SUBMITTED"
