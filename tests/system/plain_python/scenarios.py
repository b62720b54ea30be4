"""Generates a program and its interruptions with Hypothesis.

Any statement can be anywhere, because `source.py` adapts it to its place. The default of each field is its simplest
value, which a finding is shrunk to.
"""

from dataclasses import dataclass

from hypothesis import strategies as st

ONCE, ALWAYS = "fail_once", "fail_always"
CRASH, DRAIN = "crash", "drain"
DECLINED = "Declined"
DEPTH_MAX = 3
STATEMENTS_MAX = 10

type Block = tuple[Statement, ...]


class Statement:
    pass


@dataclass(frozen=True)
class Step(Statement):
    """Runs its body, and then does a piece of work, which may fail."""

    body: Block = ()
    failure: str | None = None
    error: str = "ConnectionError"
    once: bool = False
    retry: bool = False


@dataclass(frozen=True)
class Work(Statement):
    """A further piece of work inside a step."""


@dataclass(frozen=True)
class Enqueue(Statement):
    is_shared: bool = False  # Other statements make an equal call.
    names_error: bool = False
    varies: bool = False  # One argument differs each time, as a timestamp does.
    for_tenant: bool = False  # The loop's row is the active tenant instead of an argument.


@dataclass(frozen=True)
class Remind(Statement):
    """Inside a step, cancels a reminder and enqueues it again."""


@dataclass(frozen=True)
class Reindex(Statement):
    """Inside a step, edits a page and enqueues a debounced task that indexes it."""


@dataclass(frozen=True)
class Sleep(Statement):
    pass


@dataclass(frozen=True)
class Pause(Statement):
    """Takes a varying time, which changes the order of branches."""


@dataclass(frozen=True)
class Wait(Statement):
    """Waits for a signal, and runs its body if that arrives."""

    body: Block = ()
    arrives: str = "late"


@dataclass(frozen=True)
class Publish(Statement):
    pass


@dataclass(frozen=True)
class Children(Statement):
    count: int = 1
    fails: bool = False
    is_forgotten: bool = False  # They are never gathered.
    gathered_in_step: bool = False


@dataclass(frozen=True)
class Loop(Statement):
    body: Block = ()
    versions: tuple[str, ...] = ("a",)  # the rows in each attempt, one letter each
    is_saved: bool = False  # A step reads the rows.
    is_condition: bool = False  # It only asks whether there is a row "a".


@dataclass(frozen=True)
class Try(Statement):
    body: Block = ()
    catches: str | None = None
    handler: Block = ()
    raises_again: bool = False
    fallback: Block = ()  # a second clause, for any other exception
    cleanup: Block = ()


@dataclass(frozen=True)
class Branches(Statement):
    first: Block = ()
    second: Block = ()
    way: str = "gather"  # A synchronous program uses threads.


@dataclass(frozen=True)
class Interruption:
    kind: str = CRASH
    after: int = 0  # how many moments pass since the previous interruption


@dataclass(frozen=True)
class Scenario:
    body: Block = ()
    interruptions: tuple[Interruption, ...] = ()
    library: str = "django"
    is_async: bool = False
    new_processes: bool = False  # Each attempt runs in a new worker process.
    signals_are_slow: bool = False  # Sleeps end before signals arrive, and the last wait gets its signal first.


# A program uses only some of these, so that each combination is frequent in some programs.
STRUCTURES = ("handlers", "branches", "changes", "cleanups", "nesting", "loops")
FEATURES = ("sleeps", "signals", "children", "failures", "once", "retry", "recipes", *STRUCTURES)
STEADY_ROWS = (("a",), ("ab",))
CHANGING_ROWS = (("abc", "bc", "c", ""), ("a", "b"), ("ab", "ba"), ("b", "ab"), ("a", "ab"), ("a", ""), ("", "a"))


@st.composite
def scenarios(draw):
    features = set(draw(st.lists(st.sampled_from(FEATURES), min_size=2, max_size=6, unique=True)))
    features.add(draw(st.sampled_from(STRUCTURES)))
    interruption = st.builds(Interruption, st.sampled_from([CRASH, CRASH, DRAIN]), st.sampled_from(range(14)))
    return Scenario(
        body=_Blocks(draw, features).program(),
        interruptions=tuple(draw(st.lists(interruption, max_size=3))),
        library=draw(st.sampled_from(["django", "django", "app", "app", "app", "celery"])),
        is_async=draw(st.sampled_from([False, True, "branches" in features])),
        new_processes=draw(st.booleans()),
        signals_are_slow=draw(st.booleans()),
    )


class _Blocks:
    """Favors programs in which an attempt ends inside or after a loop, a `try` statement or a branch."""

    def __init__(self, draw, features):
        self._draw = draw
        self._features = features
        self._room = STATEMENTS_MAX

    def program(self):
        start = self._block(0, (0, 0, 1))
        structure = self._pick(*self._structures())(depth=1)
        self._room = max(self._room, 2)
        return (*start, structure, *self._block(0, (0, 1, 2), ends_attempt=True))

    def _block(self, depth, lengths=(1, 1, 2, 3), *, ends_attempt=False):
        statements = []
        for _ in range(self._pick(*lengths)):
            if self._room > 0:
                self._room -= 1
                statements.append(self._statement(depth))
        if ends_attempt and self._pick(True, True, False):
            place = self._pick(*range(len(statements) + 1))
            statements.insert(place, self._pick(self._failing_step, *self._waits())(DEPTH_MAX))
        return tuple(statements)

    def _pick(self, *values):
        return self._draw(st.sampled_from(values))

    def _sometimes(self, feature=None):
        return (feature is None or feature in self._features) and self._pick(False, False, True)

    def _available(self, **makers):
        return [maker for feature, maker in makers.items() if feature in self._features]

    def _structures(self):
        return self._available(
            loops=self._loop,
            changes=self._loop,
            handlers=self._try_except,
            cleanups=self._try_finally,
            branches=self._branches,
            nesting=self._outer_step,
        )

    def _waits(self):
        return self._available(sleeps=lambda depth: Sleep(), signals=self._wait, children=self._children)

    def _statement(self, depth):
        makers = [self._step, self._enqueue, self._enqueue, *self._waits()]
        makers += self._available(failures=self._failing_step, recipes=self._recipe, children=lambda depth: Publish())
        if depth < DEPTH_MAX:
            makers += self._structures()
        return self._pick(*makers)(depth + 1)

    def _step(self, depth, body=(), failure=None):
        error = self._pick("ConnectionError", DECLINED) if failure else Step.error
        return Step(body, failure, error, once=self._sometimes("once"), retry=self._sometimes("retry"))

    def _failing_step(self, depth):
        return self._step(depth, failure=self._pick(ONCE, ONCE, ONCE, ONCE, ALWAYS))

    def _outer_step(self, depth):
        body = self._pick((), (Work(),)) + self._block(depth)
        return self._step(depth, body, self._pick(None, ONCE))

    def _enqueue(self, depth):
        return Enqueue(
            is_shared=self._sometimes(),
            names_error=self._pick(True, True, False),
            varies=self._sometimes("changes") and self._sometimes(),
            for_tenant=self._sometimes(),
        )

    def _recipe(self, depth):
        for_each_tenant = Loop((Enqueue(for_tenant=True),), self._pick(*CHANGING_ROWS))
        return self._step(depth, (self._pick(Remind(), Reindex(), for_each_tenant),), self._pick(None, ONCE, ONCE))

    def _wait(self, depth):
        body = self._block(depth, (0, 0, 1)) if depth < DEPTH_MAX else ()
        return Wait(body, self._pick("late", "late", "early", "never"))

    def _children(self, depth):
        is_forgotten = self._sometimes() and self._sometimes()
        return Children(self._pick(1, 2), self._sometimes("failures"), is_forgotten, self._sometimes("nesting"))

    def _loop(self, depth):
        versions = self._pick(*CHANGING_ROWS if "changes" in self._features else STEADY_ROWS)
        return Loop(self._block(depth), versions, is_saved=self._sometimes(), is_condition=self._sometimes())

    def _try_finally(self, depth):
        return Try(self._block(depth, (0, 1, 2), ends_attempt=True), cleanup=self._block(depth, (1, 2)))

    def _try_except(self, depth):
        failing = [self._failing_step(depth) for _ in range(self._pick(1, 2, 0))]
        alert = self._pick((), (Enqueue(names_error=True),))
        return Try(
            self._block(depth, (0, 1, 2)) + tuple(failing),
            catches=self._pick("Exception", "Exception", "ConnectionError", f"bank.{DECLINED}"),
            handler=alert + self._block(depth, (1, 0, 2)),
            raises_again=self._pick(False, True),
            fallback=self._block(depth, (0, 1)),
            cleanup=self._block(depth, (1,)) if self._sometimes("cleanups") else (),
        )

    def _branches(self, depth):
        first = self._pick((), (Pause(),)) + self._block(depth, (1, 2), ends_attempt=self._pick(False, True))
        second = self._block(depth, (1, 2), ends_attempt=self._pick(False, True))
        return Branches(first, second, self._pick("gather", "gather", "return_exceptions", "TaskGroup"))
