"""Runs a program as plain Python: a step is a function call, a wait returns, and a called task has its effect.

The world is not the same every time, so a run is told what it answers. Branches run one after the other. If one fails,
timing decides how far the others get, so their effects are optional.
"""

import builtins
import inspect
from collections import Counter
from dataclasses import dataclass
from importlib import import_module
from types import SimpleNamespace

from tests.system.plain_python.history import name_of
from tests.system.plain_python.scenarios import DECLINED
from tests.system.plain_python.tenants import for_tenant, use_tenant

BANK = "tests.system.plain_python.bank"
HOUR = 3600


class ChildFailed(Exception):
    pass


@dataclass(eq=False)
class Happening:
    label: str
    after: frozenset[Happening]  # those that the program puts before it
    is_effect: bool = True  # The end of a wait is none.
    is_optional: bool = False


def error_of(label, kind):
    error_class = getattr(import_module(BANK) if kind == DECLINED else builtins, kind)
    return error_class(f"{label} failed")


def plain_runs(program, history, *, with_earlier_answers=False):
    """Yield each way in which the program can run if the world gives its last answers, or any of those that it gave."""
    code = compile(program.text, "<program>", "exec")
    pending = [()]
    while pending:
        choices = pending.pop()
        run = PlainRun(program, history, choices, with_earlier_answers)
        run.execute(code)
        yield run
        for place in range(len(choices), len(run.options)):
            defaults = (0,) * (place - len(choices))
            pending += [(*choices, *defaults, other) for other in range(1, run.options[place])]


class PlainRun:
    """It is the program's `world` and `context` too. `choices` picks from the options, wherever there are several."""

    def __init__(self, program, history, choices, with_earlier_answers):
        self.happenings = []
        self.error = None
        self.options = []  # how many there were at each choice
        self.ungathered = []
        self.maybe_undescribed = set()  # those of them whose branch may have stopped earlier
        self._program = program
        self._history = history
        self._choices = choices
        self._with_earlier_answers = with_earlier_answers
        self._before = frozenset()
        self._is_async = False
        self._left_by_steps = set()  # the children that a step has not gathered, although it has succeeded
        self._passing_errors = []  # of work that later succeeded
        self._branch_errors = []  # those that another branch's error has hidden

    def execute(self, code):
        task = SimpleNamespace(enqueue=self._call, delay=self._call, aenqueue=self._acall, adelay=self._acall)
        names = {
            "world": self,
            "send": task,
            "reindex": task,
            "child": None,
            "HOUR": HOUR,
            "schedule_reminder": self._call,
            "aschedule_reminder": self._acall,
            "use_tenant": use_tenant,
            "name_of": name_of,
            "in_threads": self._in_threads,
            "asyncio": SimpleNamespace(gather=self._gather_branches, TaskGroup=lambda: _TaskGroup(self)),
        }
        exec(code, names)
        self._is_async = inspect.iscoroutinefunction(names["workflow"])
        try:
            _finish(names["workflow"](self))
        except Exception as error:
            self.error = error

    def effects(self, *, with_optional):
        counted = [one for one in self.happenings if one.is_effect and (with_optional or not one.is_optional)]
        return Counter(one.label for one in counted)

    @property
    def has_survived_passing_error(self):
        """Whether the program has dealt with the failure of work that later succeeded, instead of ending with it."""
        fatal = [] if self.error is None else _related([self.error, *self._branch_errors])
        return any(error not in fatal for error in self._passing_errors)

    def _choose(self, options):
        if len(options) == 1:
            return options[0]
        place = len(self.options)
        self.options.append(len(options))
        return options[self._choices[place] if place < len(self._choices) else 0]

    def _answer(self, answers, default):
        latest_first = list(dict.fromkeys(reversed(answers or [default])))
        return self._choose(latest_first if self._with_earlier_answers else latest_first[:1])

    def _happen(self, label, *, is_effect=True):
        happening = Happening(label, self._before, is_effect)
        self.happenings.append(happening)
        self._before |= {happening}

    def _result(self, value):
        async def awaitable():
            return value

        return awaitable() if self._is_async else value

    # -- The world

    def work(self, label):
        self._happen(label)

    def fail_once(self, label, kind):
        answers = self._history.failures.get(label)
        if not self._answer(answers, default=True):
            return self.work(label)
        error = error_of(label, kind)
        if answers and not answers[-1]:
            self._passing_errors.append(error)
        raise error

    def fail_always(self, label, kind):
        raise error_of(label, kind)

    def read(self, label, *versions):
        return self._answer(self._history.reads.get(label), default=versions[0])

    def now(self):
        return 0

    def edit(self, label):
        """Its effect is that of the task that indexes the page."""

    def pause(self):
        """No time passes here."""

    async def apause(self):
        """No time passes here."""

    def _call(self, label, moment=None):
        self._happen(for_tenant(label))

    async def _acall(self, label, moment=None):
        self._call(label)

    # -- The context

    def using(self, **options):
        return self

    def step(self, name, function, *args):
        earlier = set(self.ungathered)
        try:
            result = _finish(function(*args))
        except Exception:  # A step that fails before its gather has not forgotten it.
            self.ungathered = [label for label in self.ungathered if label in earlier | self._left_by_steps]
            raise
        self._left_by_steps |= set(self.ungathered) - earlier
        return self._result(result)

    def sleep(self, name, seconds):
        self._happen(name, is_effect=False)
        return self._result(None)

    def wait_for(self, name, *, timeout=None, default=None):
        self._happen(name, is_effect=False)
        never_arrives = self._program.signals[name.split()[0]] == "never"
        return self._result(default if never_arrives else True)

    def publish(self, task, args):
        self._happen(*args)

    async def apublish(self, task, args):
        self.publish(task, args)

    def child(self, task, args):
        self.ungathered += args
        return args[0]

    def gather(self, labels):
        before = self._before
        ends = []
        for label in labels:
            self.ungathered.remove(label)
            self._before = before
            self._happen(label)
            ends.append(self._before)
        self._before = before.union(*ends)
        if any(label.startswith("bad") for label in labels):
            raise ChildFailed
        return self._result(labels)

    # -- Branches

    def run_branches(self, functions):
        """Run each branch to its end, and return its happenings and its exception."""
        before = self._before
        branches = []
        for function in functions:
            start, error, earlier = len(self.happenings), None, set(self.ungathered)
            self._before = before
            try:
                _finish(function())
            except Exception as raised:
                error = raised
            ungathered = set(self.ungathered) - earlier
            branches.append(SimpleNamespace(happenings=self.happenings[start:], error=error, ungathered=ungathered))
        self._before = before.union(*(branch.happenings for branch in branches))
        return branches

    def first_error(self, branches):
        """Choose the branch that fails first, if any does. The others may then stop anywhere."""
        failed = [branch for branch in branches if branch.error is not None]
        if not failed:
            return None
        first = self._choose(failed)
        for branch in branches:
            if branch is not first:
                self.maybe_undescribed |= branch.ungathered
                for happening in branch.happenings:
                    happening.is_optional = True
        self._branch_errors += [branch.error for branch in failed if branch is not first]
        return first.error

    def _in_threads(self, *functions):
        errors = [branch.error for branch in self.run_branches(functions) if branch.error is not None]
        self._branch_errors += errors[1:]
        if errors:
            raise errors[0]

    async def _gather_branches(self, *coroutines, return_exceptions=False):
        branches = self.run_branches([lambda coroutine=coroutine: coroutine for coroutine in coroutines])
        error = None if return_exceptions else self.first_error(branches)
        if error is not None:
            raise error


class _TaskGroup:
    def __init__(self, run):
        self._run = run
        self._functions = []

    def create_task(self, coroutine):
        self._functions.append(lambda: coroutine)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exception):
        error = self._run.first_error(self._run.run_branches(self._functions))
        if error is not None:
            raise ExceptionGroup("a branch has failed", [error])


def _finish(value):
    """Run a coroutine, which never has to wait here, and return any other value as it is."""
    if not inspect.iscoroutine(value):
        return value
    try:
        value.send(None)
    except StopIteration as stop:
        return stop.value
    raise RuntimeError("a plain run has nothing to wait for")


def _related(errors):
    """Return the errors, their members, and those that were being handled when they were raised."""
    found = []
    for error in errors:
        if error is not None:
            found += [error, *_related([error.__context__, *getattr(error, "exceptions", ())])]
    return found
