"""Scenarios that have found a fault. They are kept here because a seed's scenarios change with the generator."""

from tests.system.plain_python.scenarios import (
    ALWAYS,
    CRASH,
    DECLINED,
    DRAIN,
    ONCE,
    Branches,
    Children,
    Enqueue,
    Interruption,
    Loop,
    Publish,
    Reindex,
    Remind,
    Scenario,
    Sleep,
    Step,
    Try,
    Wait,
)

FAILING = Step(failure=ONCE)
ALERT = Enqueue(names_error=True)

EXAMPLES = {
    "a call in `finally` around a wait": Scenario((Try((Sleep(), Enqueue()), cleanup=(Enqueue(),)),)),
    "a call in `finally` during a drain": Scenario(
        (Try((Enqueue(), Step(), Enqueue()), cleanup=(Enqueue(),)),), (Interruption(DRAIN),)
    ),
    "a payment after two approvals": Scenario(
        (Branches((Wait(),), (Wait(),), "return_exceptions"), Step(once=True)), is_async=True
    ),
    "a loop over unhandled rows": Scenario((Loop((Enqueue(), Sleep()), ("abc", "bc", "c", "")),)),
    "a call that is no longer made": Scenario((Loop((Enqueue(),), ("a", ""), is_condition=True), Sleep(), Enqueue())),
    "an alert for each of two failures": Scenario((Try((FAILING, FAILING), "Exception", (ALERT,), raises_again=True),)),
    "a reminder in a step that fails": Scenario((Step((Remind(),), ONCE),)),
    "a debounced call in a step that fails": Scenario((Step((Reindex(),), ONCE),)),
    "a loop over tenants in a step that fails": Scenario(
        (Step((Loop((Enqueue(for_tenant=True),), ("a", "b")),), ONCE),)
    ),
    "an exception that a new process has not imported": Scenario(
        (Try((Step(failure=ONCE, error=DECLINED),), f"bank.{DECLINED}", (Sleep(), Step()), fallback=(Step(),)),),
        new_processes=True,
    ),
    "children that are never gathered": Scenario((Children(is_forgotten=True),)),
    "a crash after a handler's call": Scenario(
        (Try((FAILING,), "Exception", (Enqueue(),)),), (Interruption(CRASH, 2),)
    ),
    "a child in a handler that raises again": Scenario(
        (Try((FAILING, Publish()), "Exception", (Publish(),), raises_again=True),)
    ),
    "a handled failure in the `finally` of a fatal one": Scenario(
        (Try((Step(failure=ALWAYS),), cleanup=(Try((Sleep(), FAILING), "Exception", (Enqueue(),)),)),)
    ),
    "a backoff in a branch of a `finally`": Scenario(
        (
            Try(
                (Step(failure=ALWAYS),),
                cleanup=(Branches((Step(failure=ONCE, retry=True), Enqueue()), (), "return_exceptions"),),
            ),
        ),
        is_async=True,
    ),
    "a drain in a TaskGroup": Scenario(
        (Branches((Step(),), (Step(),), "TaskGroup"),), (Interruption(DRAIN),), is_async=True
    ),
    "children in the handler of a branch": Scenario(
        (Branches((Try((FAILING,), "Exception", (Children(),), raises_again=True), Children())),)
    ),
    "children in a branch of a handler": Scenario(
        (Try((FAILING,), "Exception", (Branches((Children(),)),), raises_again=True), Branches((Children(),)))
    ),
    "a call in a branch of a handler": Scenario(
        (Branches((Try((FAILING, Enqueue()), cleanup=(Branches((Enqueue(),)),)),)),)
    ),
    "a call in a branch of a handler, and one in its place": Scenario(
        (Try((Children(), FAILING), "Exception", (Branches((Enqueue(),)),), raises_again=True), Branches((Enqueue(),)))
    ),
    "a changed child whose error is caught": Scenario(
        (Try((Loop((Publish(), Sleep()), ("b", "ab")),), "Exception", ()),)
    ),
    "a branch in the `finally` of a wait": Scenario(
        (Try((Branches((Wait(), Children())),), cleanup=(Branches((Children(),)),)),)
    ),
    "a child in the `finally` of a branch": Scenario(
        (Branches((Try((FAILING,), cleanup=(Publish(),)), Publish(), Sleep())),)
    ),
    "a varying argument in a branch": Scenario((Branches((Enqueue(varies=True),)), Sleep())),
    "a handler after a `finally` that a failure has run": Scenario(
        (Try((FAILING,), cleanup=(Enqueue(),)), Try((FAILING,), "Exception", (Enqueue(), Sleep())))
    ),
}
