"""The limits of a gather that waits for room in a queue. `sdk/test_steps.py` tests the wait itself."""

from orbit_sdk import App, BatchItemError, Config, QueueFull
from orbit_sdk.contract.limits import STEPS_MAX
from orbit_sdk.encoding.jsoncodec import Numbers
from orbit_sdk.worker.workflows.gathering import GatherParts, fits_step_limits, new_part
from orbit_sdk.worker.workflows.journal import Journal
from orbit_sdk.worker.workflows.records import Record


def journal(steps):
    return Journal({str(number): Record(number, b"null") for number in range(steps)}, None, Numbers.EXACT)


def children(positions):
    return {position: f"{position:032x}" for position in positions}


def test_parts_keep_the_position_of_each_child():
    done = {}
    for positions in ([0, 1, 2, 5, 7, 8], [3, 4]):
        done[GatherParts("g", done).next_step_name] = new_part("parent", "order", children(positions))

    assert GatherParts("g", done).task_ids == children([0, 1, 2, 3, 4, 5, 7, 8])
    assert GatherParts("other", done).task_ids == {}


def test_a_part_never_takes_the_space_that_the_gather_needs():
    part = new_part("parent", "order", children(range(10_000)))

    assert [fits_step_limits(part, journal(0), count) for count in (24_000, 25_000)] == [True, False]
    assert not fits_step_limits(new_part("parent", "order", children([0])), journal(STEPS_MAX - 2), 2)


def test_a_replay_that_fills_the_queue_itself_does_not_wait(orbit):
    queue = orbit.create_queue("small", max_unfinished=2)
    app = App(Config(default_queue="small"), client=orbit)
    leaf = App(app.config, client=orbit).task(name="leaf")(lambda number: number)  # no worker runs it

    @app.task(steps=True, retry=1)
    def parent(ctx):
        return ctx.gather([ctx.child(leaf, (number,)) for number in range(3)])

    original = parent.delay()
    orbit.run_pending(app)
    orbit.cancel_task(original.id, original.task().revision, children=True)
    orbit.update_queue(queue.queue_id, orbit.get_queue(queue.queue_id).revision, max_unfinished=1)
    replay = orbit.replay_task("again", original.id)
    orbit.run_pending(app)

    assert "QUEUE_FULL" in orbit.get_task(replay.task_id).error.message


def test_one_except_clause_handles_a_full_queue_in_gather_and_publish(orbit):
    orbit.create_queue("small", max_unfinished=1)
    app = App(Config(default_queue="small"), client=orbit)
    leaf = app.task(name="leaf")(lambda: None)
    caught = []

    @app.task(steps=True)
    def parent(ctx):
        for submit in (lambda: ctx.gather([ctx.child(leaf)]), lambda: ctx.publish(leaf)):
            try:
                submit()
            except QueueFull as error:
                caught.append(error)

    parent.delay()
    orbit.run_pending(app)

    assert [(error.code, error.status) for error in caught] == [("QUEUE_FULL", 429)] * 2
    assert isinstance(caught[0], BatchItemError)
