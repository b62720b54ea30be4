"""The last lines of a fault run tell a fault in Orbit from a run that has proved too little."""

from tests.system.faults.stage import Result


def test_a_rare_case_fails_the_run_but_is_no_broken_promise():
    result = Result(too_rare=["only 3 replaced tasks, not 20"])

    assert not result.has_passed
    assert result.summary().splitlines() == [
        "1 cases met too seldom",
        "  only 3 replaced tasks, not 20",
        "0 faults; 0 broken promises",
    ]


def test_similar_broken_promises_are_counted_and_have_one_example():
    result = Result(broken=["task 1 ran twice", "task 2 ran twice"])

    assert not result.has_passed
    assert result.summary().splitlines() == [
        "0 cases met too seldom",
        "0 faults; 2 broken promises",
        "  task 1 ran twice (and 1 like it)",
    ]
