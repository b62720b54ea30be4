"""Runs a program on the in-memory Orbit, interrupts it, and writes its history.

The program gets Orbit's real context and tasks, inside thin wrappers that note what it does. A *moment* is a point at
which it can be interrupted: before and after each piece of work, each call and each record.

A crash raises `Died`, which runs the program's `finally` blocks as a real crash would not. So from then on, every
wrapper raises it too.
"""

import asyncio
import inspect
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest import mock

from asgiref.sync import sync_to_async
from django.apps import apps
from django.db import connection, connections
from django.utils import timezone

from orbit_sdk.client import in_memory
from orbit_sdk.contrib.django.relay import Relay
from orbit_sdk.states import ENDS
from orbit_sdk.testing import orbit_in_memory
from orbit_sdk.testing.simulation import attempts
from orbit_sdk.worker.outcomes import Died
from orbit_sdk.worker.workflows import branches
from orbit_sdk.worker.workflows.steps import Steps
from tests.system.plain_python import project
from tests.system.plain_python.history import CALL, WAIT, WORK, Ending, Event, History, Run, name_of
from tests.system.plain_python.plain import BANK, HOUR, error_of
from tests.system.plain_python.scenarios import CRASH
from tests.system.plain_python.tenants import for_tenant, use_tenant

ATTEMPTS_MAX = 200
IDLE_ROUNDS_MAX = 3
REMINDER_DELAY = timedelta(days=300)
# How long a branch waits for the others if data changes. They may then never catch up, which slows the search down.
CATCH_UP_SECONDS = 0.5

_run = ContextVar("run")
ERRORS = (Exception, asyncio.CancelledError)  # A branch is cancelled for the error of another.
# A branch does not see the exception whose `except` or `finally` block has started it.
_is_started_by_handler = ContextVar("is_started_by_handler", default=None)  # None outside a branch


def history_of(scenario, program):
    worker = project.running.worker = Worker(scenario, program)
    may_change = program.features & {"changing data", "varying argument"}
    catch_up_seconds = CATCH_UP_SECONDS if may_change else branches.CATCH_UP_SECONDS
    with (
        orbit_in_memory() as orbit,
        mock.patch.object(attempts, "Steps", worker.steps_of_attempt),
        mock.patch.object(orbit, "_finish", partial(worker.finish, orbit.store)),
        mock.patch.object(branches, "CATCH_UP_SECONDS", catch_up_seconds),
    ):
        worker.run_to_end(orbit)
    if scenario.library != "app":
        _empty_outbox()
    return worker.history


def _run_pending(orbit, relay):
    """Like `orbit.run_pending()`, which spends most of its time on finding the project's tasks again."""
    ran = 0
    while ran < ATTEMPTS_MAX:
        while relay is not None and orbit in in_memory.with_outbox_entries:
            in_memory.with_outbox_entries.discard(orbit)
            while (done := relay.run_once()).seen > done.later:
                pass
        if not orbit.run_pending(project.handlers(), limit=1):
            break
        ran += 1
    return ran


def _empty_outbox():
    with connection.constraint_checks_disabled(), connection.cursor() as cursor:
        for model in apps.get_app_config("orbit_outbox").get_models():
            cursor.execute(f"DELETE FROM {model._meta.db_table}")


class Worker:
    """Runs the attempts of one workflow, and lets time pass and signals arrive between them."""

    def __init__(self, scenario, program):
        self.history = History()
        self.world = World(self)
        self.attempt = 0
        self.is_dead = False
        self.tasks = project.LIBRARIES[scenario.library]
        self.waits = {}  # the waits that the program has begun and that are not over, each with its signal's arrival
        self.unrecorded = {}  # the runs of steps whose results Orbit does not have, by name
        self._scenario = scenario
        self._program = program
        self._code = compile(program.text, "<program>", "exec")
        self._function = None
        self._signal = None
        self._interruptions = list(scenario.interruptions)
        self._moments = 0
        self._is_draining = False
        self._is_in_workflow = False
        self._lock = threading.Lock()

    def run_to_end(self, orbit):
        definition = self.tasks.async_workflow if self._scenario.is_async else self.tasks.workflow
        is_app = self._scenario.library == "app"
        run_pending = partial(_run_pending, orbit, None if is_app else Relay(orbit))
        task_id = definition.delay().id if is_app else definition.enqueue().id
        self._signal = partial(self._send_signal, orbit, task_id)
        idle_rounds = 0
        while idle_rounds < IDLE_ROUNDS_MAX and self.attempt < ATTEMPTS_MAX:
            idle_rounds = 0 if run_pending() else idle_rounds + 1
            task = orbit.get_task(task_id)
            if task.state in ENDS or task.state == "UNKNOWN":
                break
            if self._end_a_wait(orbit):
                idle_rounds = 0
        if not {"reminder", "debounce"}.isdisjoint(self._program.features):
            orbit.advance(REMINDER_DELAY.total_seconds() + HOUR)
            run_pending()
        error = () if task.error is None or task.state == "SUCCEEDED" else (task.error.code, task.error.message)
        self.history.ending = Ending(str(task.state), *error)
        self.world.note_fresh_pages()

    def _end_a_wait(self, orbit):
        """Send one signal or let an hour pass. Return whether a wait of the program has ended."""
        signals = [name for name, arrives in self.waits.items() if arrives == "late"]
        timers = [name for name, arrives in self.waits.items() if arrives == "never"]
        is_slow = self._scenario.signals_are_slow
        if signals and not (timers and is_slow):
            self._signal(signals[-1 if is_slow else 0])
            return True
        self.history.trace.append("an hour passes")
        for name in timers:
            self._note_end_of_wait(name)
        orbit.advance(HOUR + 1)
        return bool(timers)

    def _send_signal(self, orbit, task_id, name):
        self.history.trace.append(f"{name} arrives")
        self._note_end_of_wait(name)
        orbit.signal_task(f"key-{name}".replace(" ", "-"), task_id, name, True)

    def _note_end_of_wait(self, name):
        self.waits[name] = "over"
        self.history.events.append(Event(WAIT, name))

    def begin_wait(self, name):
        """A sleep is like a wait for a signal that never arrives. An early signal arrives during the attempt."""
        self.require_life()
        if name not in self.waits:
            self.waits[name] = self._program.signals.get(name.split()[0], "never")
            if self.waits[name] == "early":
                self._signal(name)

    # -- Attempts

    def call_workflow(self, context):
        with self._attempt():
            return self._function(Context(self, context))

    async def await_workflow(self, context):
        with self._attempt():
            return await self._function(Context(self, context))

    @contextmanager
    def _attempt(self):
        self.attempt += 1
        is_new_process = self.attempt > 1 and self._scenario.new_processes
        if self.attempt == 1 or is_new_process:
            self._start_process()
        self._is_in_workflow = True
        self.history.trace.append(f"attempt {self.attempt}{' in a new process' * is_new_process}:")
        with self.running(Run()):
            yield

    def _start_process(self):
        bank = sys.modules.pop(BANK, None)
        if bank is not None:
            bank.Declined.__module__ = "of an earlier process"  # The class stays until the garbage is collected.
            vars(sys.modules[__package__]).pop("bank", None)
        names = {
            "world": self.world,
            "child": self.tasks.child,
            "HOUR": HOUR,
            "asyncio": SimpleNamespace(gather=gather, TaskGroup=TaskGroup),
            "send": Task(self, self.tasks.send),
            "reindex": Task(self, self.tasks.reindex),
            "schedule_reminder": self._schedule_reminder,
            "aschedule_reminder": self._aschedule_reminder,
            "use_tenant": use_tenant,
            "name_of": name_of,
            "in_threads": in_threads,
            "__name__": project.__name__,
        }
        exec(self._code, names)
        self._function = names["workflow"]

    @contextmanager
    def running(self, run):
        self.history.runs.append(run)
        with _run.set(run):
            try:
                yield
            except BaseException as error:
                run.has_failed = isinstance(error, Exception)
                run.is_interrupted = not run.has_failed
                raise

    def steps_of_attempt(self, task, recorded, report, **options):
        """Stands in for `Steps`, to give the attempt a worker that can drain or crash."""

        def report_unless_dead(name, event, *rest, **flags):
            self.moment(f"before {name!r} is recorded as {event}")
            committed = report(name, event, *rest, **flags)
            if event == "DONE":
                self.unrecorded.pop(name, None)
            self.moment(f"after {name!r} is recorded as {event}")
            return committed

        return Steps(task, recorded, report_unless_dead, **options | {"should_hand_back": lambda: self._is_draining})

    def finish(self, store, task, report):
        if self.is_dead:
            for run in self.unrecorded.values():
                run.is_interrupted = True
            self.history.runs[-1].attempt.has_crashed = True
            store.lose_worker(task)
        else:
            store.finish(task, report)
            if self._is_in_workflow:
                self.note(f"[{report.outcome}{f' {report.code}' if report.code else ''}]")
        self.is_dead = self._is_draining = self._is_in_workflow = False
        self.unrecorded.clear()

    def moment(self, description):
        with self._lock:
            self.require_life()
            self._moments += 1
            if self._interruptions and self._moments > self._interruptions[0].after:
                kind = self._interruptions.pop(0).kind
                self._moments = 0
                self.history.interruptions.append(kind)
                self.note(f"[{kind.upper()} {description}]")
                self.is_dead = kind == CRASH
                self._is_draining = True
            self.require_life()

    def require_life(self):
        if self.is_dead:
            raise Died("the worker has crashed")

    def note(self, text):
        place = next(i for i, line in reversed(list(enumerate(self.history.trace))) if line.startswith("attempt"))
        self.history.trace[place] += f" {text};"

    # -- Calls

    @contextmanager
    def calling(self, label, *, varies=False, handled):
        self.moment(f"before the call {label}")
        handles_error = isinstance(handled, ERRORS) or bool(_is_started_by_handler.get())
        is_in_branch = _is_started_by_handler.get() is not None
        event = Event(CALL, label, _run.get(), varies, handles_error, is_in_branch)
        self.history.events.append(event)
        self.note(f"calls {label}")
        yield
        event.has_returned = True
        self.moment(f"after the call {label}")

    def _schedule_reminder(self, label):
        self.moment(f"before {label} is canceled")
        self.tasks.send.get_backend().cancel_all(tag=label, reason="It was moved")
        Task(self, self.tasks.send.using(tags=label, run_after=timezone.now() + REMINDER_DELAY)).enqueue(label)

    async def _aschedule_reminder(self, label):
        await sync_to_async(self._schedule_reminder)(label)


class World:
    """Everything outside Orbit. Work that fails has no effect."""

    def __init__(self, worker):
        self._worker = worker
        self._history = worker.history
        self._clock = count(1)
        self._stale_pages = {}  # whether each page was edited after it was last indexed

    def work(self, label):
        self._worker.moment(f"before the work of {label}")
        self._history.failures[label].append(False)
        self._history.effects[label] += 1
        self._history.events.append(Event(WORK, label, _run.get()))
        self._worker.note(f"does {label}")
        self._worker.moment(f"after the work of {label}")

    def fail_once(self, label, kind):
        if self._history.failures[label]:
            self.work(label)
        else:
            self.fail_always(label, kind)

    def fail_always(self, label, kind):
        self._worker.moment(f"before {label} fails")
        self._history.failures[label].append(True)
        self._worker.note(f"{label} fails")
        raise error_of(label, kind)

    def read(self, label, *versions):
        """Return the rows. Each attempt finds the next version, until the last."""
        self._worker.require_life()
        rows = versions[min(self._worker.attempt, len(versions)) - 1]
        self._history.reads[label].append(rows)
        if self._worker.unrecorded.get(label) is None:  # Otherwise this is the function of a step.
            self._history.unsaved_reads.add(label)
        if len(versions) > 1:
            self._worker.note(f"reads {rows!r}")
        return rows

    def now(self):
        return next(self._clock)

    def pause(self):
        time.sleep(0.005 * (self._worker.attempt % 2))

    async def apause(self):
        await asyncio.sleep(0.005 * (self._worker.attempt % 2))

    def run_child(self, label):
        self._history.effects[label] += 1
        self._history.events.append(Event(WAIT, label))

    def edit(self, label):
        self._worker.moment(f"before {label} is edited")
        self._stale_pages[label] = True

    def index(self, label):
        self._stale_pages[label] = False

    def note_fresh_pages(self):
        self._history.effects.update(label for label, is_stale in self._stale_pages.items() if not is_stale)


class Task:
    def __init__(self, worker, task):
        self._worker = worker
        self._task = task

    def __getattr__(self, method):
        return partial(self._await if method.startswith("a") else self._call, getattr(self._task, method))

    def _call(self, method, label, *varying):
        with self._worker.calling(for_tenant(label), varies=bool(varying), handled=sys.exception()):
            method(label, *varying)

    async def _await(self, method, label, *varying):
        with self._worker.calling(for_tenant(label), varies=bool(varying), handled=sys.exception()):
            await method(label, *varying)


class Context:
    def __init__(self, worker, context, options=None):
        self._worker = worker
        self._context = context
        self._options = options or {}

    def using(self, **options):
        return Context(self._worker, self._context, options)

    def step(self, name, function, *args):
        worker = self._worker
        worker.require_life()
        run = Run(_run.get(), is_once=self._options.get("once", False))

        def call(*args):
            worker.unrecorded[name] = run
            with worker.running(run):
                return function(*args)

        async def acall(*args):
            worker.unrecorded[name] = run
            with worker.running(run):
                return await function(*args)

        runner = self._context.using(**self._options) if self._options else self._context
        with self._noting_interruption(run):
            result = runner.step(name, acall if inspect.iscoroutinefunction(function) else call, *args)
        return self._await_step(run, result) if inspect.iscoroutine(result) else result

    async def _await_step(self, run, step):
        with self._noting_interruption(run):
            return await step

    @contextmanager
    def _noting_interruption(self, run):
        """A step can be interrupted although its function has returned, or just before its thread calls it."""
        try:
            yield
        except BaseException as error:
            is_recorded = run in self._worker.history.runs and run not in self._worker.unrecorded.values()
            if not isinstance(error, Exception) and not is_recorded:
                run.is_interrupted = True
            raise

    def sleep(self, name, seconds):
        self._worker.begin_wait(name)
        return self._context.sleep(name, seconds)

    def wait_for(self, name, **options):
        self._worker.begin_wait(name)
        return self._context.wait_for(name, **options)

    def publish(self, task, args):
        with self._worker.calling(*args, handled=sys.exception()):
            self._context.publish(task, args)

    async def apublish(self, task, args):
        with self._worker.calling(*args, handled=sys.exception()):
            await self._context.apublish(task, args)

    def child(self, task, args):
        return args[0], self._context.child(task, args)

    def gather(self, children):
        self._worker.require_life()
        handles_error = isinstance(sys.exception(), Exception)
        for label, _ in children:
            self._worker.history.events.append(Event(CALL, label, _run.get(), handles_error=handles_error))
        return self._context.gather([child for _, child in children])


def _is_in_handler():
    return isinstance(sys.exception(), ERRORS) or bool(_is_started_by_handler.get())


def gather(*branches, **options):
    with _is_started_by_handler.set(_is_in_handler()):
        return asyncio.gather(*branches, **options)


class TaskGroup(asyncio.TaskGroup):
    def create_task(self, branch):
        with _is_started_by_handler.set(_is_in_handler()):
            return super().create_task(branch)


def in_threads(*functions):
    """Call the functions in a thread pool, wait for all, and raise the first one's exception, if any."""
    run, is_in_handler = _run.get(), _is_in_handler()

    def call(function):
        try:
            with _run.set(run), _is_started_by_handler.set(is_in_handler):
                function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(call, function) for function in functions]
    for future in futures:
        future.result()
