"""Scenarios with several tasks, which depend on the result backend."""

import json

from celery import chord, group

from .driver import after, done, expect, until
from .journal import FOLDER
from .work import add, become, echo, errback, fail, flaky, mark, read_request, total


@expect([10, 6, 3])
def chain():
    result = done((add.s(1, 2) | add.s(3).set(queue="other") | add.s(4)).delay())
    return [result, result.parent, result.parent.parent]


@expect([True, True])
def parents_and_children():
    result = done((add.s(1, 2) | read_request.si("parent_id", "root_id")).delay())
    return [result.result == [result.parent.id] * 2, len(done(result.parent).children) == 1]


@expect(["FAILURE ValueError", "FAILURE ValueError", 3])
def chain_with_a_failure():
    result = done((add.s(1, 2) | fail.s() | add.s(4)).delay())
    return [result, result.parent, result.parent.parent]


@expect([2, "FAILURE ValueError", 4])
def group_with_a_failure():
    return [done(one) for one in group(add.s(1, 1), fail.s(), add.s(2, 2)).delay().results]


@expect([1, 4, 6])
def chord_keeps_the_order_despite_a_retry():
    return done(chord([flaky.s(1), add.s(2, 2), add.s(3, 3)])(echo.s()))


@expect(True)
def chord_with_more_results_than_fit_into_a_payload():
    texts = [letter * 100_000 for letter in "abc"]
    return done(chord(echo.s(text) for text in texts)(echo.s())).result == texts


@expect(0)
def empty_chord():
    return done(chord([])(total.s()))


@expect("FAILURE ChordError")
def chord_with_a_failed_member():
    return after("errback", done(chord([add.s(1, 1), fail.s()])(total.s().on_error(errback.s()))))


@expect("FAILURE ChordError")
def chord_with_an_expired_member():
    return done(chord([add.s(1, 1), add.s(2, 2).set(expires=-1)])(total.s()))


@expect("FAILURE ValueError")
def chord_with_a_failed_body():
    return done(chord([add.s(1, 1), add.s(2, 2)])(fail.s()))


@expect(120)
def nested_canvas():
    inner = chord([add.si(1, 1), add.si(2, 2)], total.s())
    return done((add.s(1, 2) | group(add.s(1) | add.s(10), inner) | total.s() | add.s(100)).delay())


@expect([13, 23])
def link():
    callbacks = [add.s(10), add.s(20)]
    results = [one.freeze() for one in callbacks]
    add.apply_async((1, 2), link=callbacks, link_error=errback.s())
    return [done(one) for one in results]


@expect(["FAILURE ValueError", True])
def link_error():
    result = fail.apply_async(link=add.s(1), link_error=[errback.s(), mark.si("link_error")])
    return [after("errback", result), until((FOLDER / "link_error").exists)]


@expect([[3, 7], [3, 7], "FAILURE ValueError"])
def map_and_starmap():
    pairs = [(1, 2), (3, 4)]
    return [done(one.delay()) for one in (total.map(pairs), add.starmap(pairs), fail.map(pairs))]


@expect([[2, 4], "FAILURE TypeError"])
def chunks():
    return [done(one) for one in add.chunks([(1, 1), (2, 2), (3, None)], 2).apply_async().results]


@expect(13)
def replace_in_a_chain():
    return done((become.s(json.dumps(add.s(1, 2))) | add.s(10)).delay())


@expect([3, 4])
def replace_in_a_chord():
    return done(chord([become.s(json.dumps(add.s(1, 2))), add.s(2, 2)])(echo.s()))


@expect([3, 6])
def replace_inside_a_transaction():
    others = [add.s(1, 2), add.s(1, 2) | add.s(3)]
    return [done(become.delay(json.dumps(one), in_transaction=True)) for one in others]


@expect([2, 4])
def replace_with_a_group():
    return done(become.delay(json.dumps(group(add.s(1, 1), add.s(2, 2)))))
