"""A worker whose credential is for a list of queues neither sees nor changes tasks of other queues."""

from tests.workers_app.nodes import Node, task_id


def test_an_offer_names_the_parent_only_to_a_worker_with_its_queue(node: Node) -> None:
    parent = node.worker().run()
    of_parent = {"parent_task_id": task_id(parent), "parent_fencing_token": parent["fencing_token"]}
    parents_queue = node.api.get(f"/v1/queues/{node.queue_id}").expect(200).data["queue"]["name"]
    for also, shown in (([], None), (["--queue-scope", parents_queue], task_id(parent))):
        queue = node.api.make_queue()
        token = node.credential("--queue-scope", queue["name"], *also).token
        offer = node.worker(queue["queue_id"], token=token).claim(queue_id=queue["queue_id"], **of_parent)
        assert offer["task"].get("parent_task_id") == shown


def test_an_attempt_in_another_queue_is_lost_even_with_its_fencing_token(node: Node) -> None:
    holder = node.worker()
    offer = holder.run()
    queue = node.api.make_queue()
    other = node.worker(queue["queue_id"], token=node.credential("--queue-scope", queue["name"]).token, steps=True)
    assert other.status("renew", offer) == "LOST"
    assert other.status("step", offer, name="charge", event="BEGUN") == "LOST"
    assert other.status("finish", offer) == "LOST"
    assert holder.status("finish", offer) == "COMMITTED"
