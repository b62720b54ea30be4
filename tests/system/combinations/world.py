"""A project with two relays, its workers and the server's periodic jobs. None of them moves unless a step says so."""

import itertools
import traceback
from contextlib import contextmanager
from contextvars import Context
from typing import NamedTuple

from django.tasks.signals import task_enqueued
from django.utils import timezone

from orbit_sdk import OrbitClient
from orbit_sdk.contrib.django.relay.relay import Relay
from orbit_sdk.contrib.django.worker.follow_ups import FollowUps
from orbit_sdk.contrib.django.worker.task_worker import ProjectTasks
from orbit_sdk.errors import ConnectionLost
from orbit_sdk.worker.handling.handlers import Handlers
from tasks_app.domain.core.submission import submission
from tasks_app.domain.core.sweeps import sweeps
from tasks_app.domain.upkeep.erasure import erase_due
from tasks_app.domain.upkeep.fairness_keys import RankWriter
from tasks_app.domain.upkeep.rechecks import recheck_resource_keys, recheck_sequences
from tasks_app.domain.workflows.children import ParentWaker
from tests.system.combinations import options, project, rules
from tests.system.combinations.history import History
from tests.system.combinations.installation import URL
from tests.system.combinations.workers import RENEWAL_SECONDS, Worker


class Finding(NamedTuple):
    rule: str
    message: str


class World:
    def __init__(self, installation, dice, rates, batch_size):
        self.installation, self.rates, self.batch_size = installation, rates, batch_size
        self.trace, self.findings = [], []
        self.depth = 0  # 1 while an actor moves between the transactions of another
        self.step_name = ""
        self.ready_before_step = set()
        self.paused_functions = set()
        self.client = self.new_client()
        self.queue_ids = {
            name: self.client.create_queue(name, **limits).queue_id for name, limits in options.QUEUES.items()
        }
        self.project = project.Project(dice, rates)
        self.history = History(installation.changed, self.project.notes)
        for name, chosen in self.project.options.items():
            self.trace.append(f"@task({options.describe(chosen)}) def {name}")
        tasks = ProjectTasks("default", libraries=[])
        self.backend = tasks.backend
        self._handlers = Handlers()
        tasks.register(self._handlers)
        self.follow_ups = FollowUps(self.client, "default", tasks.names_with, has_relay=True)
        self.follow_ups.failures.watch()
        self.idle_relays = [self.new_relay(), self.new_relay()]
        self.relays_at_work = 0
        self._loses_next_response = False
        self._workers_started = 0
        self.workers, self.cut_off_workers = [], []
        self.add_worker()
        self.add_worker()
        installation.on_response = self._on_response

    def new_client(self):
        return OrbitClient.from_credentials_file(self.installation.credentials_file, url=URL)

    def new_relay(self):
        return Relay(self.new_client(), batch=self.batch_size + 1)

    def add_worker(self):
        self._workers_started += 1
        name, queue_ids = f"w{self._workers_started}", list(self.queue_ids.values())
        self.workers.append(
            Worker(name, self.client, self._handlers, queue_ids, starts_on_offer=self._workers_started % 2)
        )

    # -- Recording

    def log(self, text):
        if not self.findings:
            self.trace.append(f"{timezone.now():%d %H:%M:%S} {'    ' * self.depth}{text}")

    def observe(self):
        if changes := self.history.refresh():
            self.log(f"  -> {', '.join(changes)}")

    def end_step(self):
        self.observe()
        for cancel in self.history.cancels:
            cancel.is_complete = cancel.is_complete or cancel.is_delivered()
        self.check(rules.AFTER_EACH_STEP)

    def check(self, rule_group, *arguments):
        for rule in rule_group:
            for message in rule(self, *arguments):
                self.report(rule.__name__, message)

    def report(self, rule, message):
        self.log(f"BROKEN {rule}: {message}")
        self.findings.append(Finding(rule, message))

    def report_error(self, error):
        self.report("nothing_crashes", "".join(traceback.format_exception(error, limit=-4)))

    @contextmanager
    def recording_calls(self):
        task_enqueued.connect(self._on_enqueued)
        try:
            yield
        finally:
            task_enqueued.disconnect(self._on_enqueued)

    def _on_enqueued(self, task_result, **_):
        function, name = task_result.task.func, task_result.kwargs["call"]
        tenant = self.project.tenant_of(name)
        if function in (project.failed, project.settled):
            cause = task_result.kwargs.get("result_id", "")
            self.history.add_call(f"{function.__name__}({name})", task_result, tenant, follows=cause)
        else:
            self.history.add_call(name, task_result, tenant)

    def _on_response(self, request, response):
        if response.status >= 500:
            self.report_error(self.installation.last_logged_error or RuntimeError(response.body))
        if self._loses_next_response and not self.depth and request.method == "POST":
            self._loses_next_response = False
            self.log(f"  the response to {request.path.rpartition(':')[2]} is lost")
            raise ConnectionLost("the response is lost")

    # -- Interleaving

    @contextmanager
    def interleaving(self, move):
        """Calls `move` before each transaction of the block, as if another process ran meanwhile."""

        def between():
            if self.depth or self.findings:
                return
            self.depth = 1
            try:
                Context().run(move)
            except Exception as error:  # A view would take it for its own.
                self.report_error(error)
            finally:
                self.depth = 0

        self.installation.between = between
        try:
            yield
        finally:
            self.installation.between = lambda: None

    # -- Relays and periodic jobs

    def relay(self, *, loses_response=False):
        """Runs one round of a relay, and returns whether it has sent or refused anything."""
        self.log("relay round")
        relay = self.idle_relays.pop(0)
        self.relays_at_work += 1
        self._loses_next_response |= loses_response
        try:
            done = relay.run_once()
        finally:
            self._loses_next_response &= not loses_response
            self.relays_at_work -= 1
            self.idle_relays.append(relay)
        return done.seen > done.later

    def maintain(self):
        """Runs the server's frequent jobs once."""
        while sweeps.sweep_due().more:
            pass
        self.wake_parents()
        recheck_resource_keys()
        recheck_sequences()
        RankWriter().write()
        erase_due()

    def wake_parents(self):
        waker = ParentWaker()
        waker._is_listening = True  # Hints only save time, and a subscription would outlive the run.
        waker.step()

    def follow(self):
        """Enqueues `on_failure` and `on_settled` tasks."""
        self.log("follow failures")
        self.follow_ups.catch_up()

    def wait(self, seconds):
        """Lets time pass. Workers renew their leases, and the server sweeps."""
        while seconds > 0:
            part = min(seconds, RENEWAL_SECONDS) if self.running() else seconds
            self.installation.advance(part)
            seconds -= part
            for worker in self.workers:
                worker.renew_due()
            self.maintain()
            self.observe()

    # -- Workers

    def attempts(self):
        return [attempt for worker in self.workers for attempt in worker.attempts]

    def running(self):
        return [attempt for attempt in self.attempts() if attempt.context]

    def claim(self, dice):
        """Returns a new attempt of any worker, or None. It may have started already."""
        self.observe()
        ready = sorted({task.queue for task in self.history.tasks_in("READY")})
        queue_ids = [self.queue_ids[name] for name in dice.sample(ready, len(ready))]
        for worker in dice.sample(self.workers, len(self.workers)):
            if attempt := worker.claim(queue_ids):
                self._on_offer(attempt)
                return attempt
        return None

    @contextmanager
    def awaiting_new_tasks(self, dice):
        """Lets an idle worker's claim share some of the transactions that accept tasks in the block."""
        numbers = itertools.count()

        def run_in_cycle(intake):
            own_dice = dice.about(next(numbers))
            if self.workers and own_dice.chance(0.5):
                if attempt := own_dice.choice(self.workers).claim_with(intake, is_heard=own_dice.chance(0.8)):
                    self._on_offer(attempt)

        unsubscribe = submission.subscribe(run_in_cycle)
        try:
            yield
        finally:
            unsubscribe()

    def _on_offer(self, attempt):
        self.history.refresh()
        attempt.task = self.history.tasks[attempt.task_id]
        if attempt.context:
            self._on_start(attempt)
        else:
            self.log(f"{attempt.worker.name} reserves {attempt.name}")

    def start(self, attempt):
        with _busy(attempt):
            has_started = attempt.worker.start(attempt)
        if has_started:
            self.history.refresh()
            self._on_start(attempt)
        return has_started

    def release(self, attempt):
        self.log(f"{attempt.worker.name} releases {attempt.name}")
        with _busy(attempt):
            attempt.worker.release(attempt)

    def _on_start(self, attempt):
        self.log(f"{attempt.worker.name} starts {attempt.name}")
        attempt.task.waits_for_children = False
        self.check(rules.AT_EACH_START, attempt)

    def call_function(self, attempt, script):
        def is_asked_to_stop():
            self.observe()
            return attempt.task.is_asked_to_stop

        self.observe()
        script.is_asked_to_stop = is_asked_to_stop
        project.current.set(script)
        with _busy(attempt):
            _without_handled_exception(attempt.worker.call_function, attempt)
        report = attempt.report
        self.log(f"{attempt.name} runs: {report.outcome} {report.code or ''} {report.message[:80]}{report.wait or ''}")

    def finish(self, attempt):
        with _busy(attempt):
            answer = attempt.worker.finish(attempt)
        self.log(f"{attempt.worker.name} reports on {attempt.name}: {answer['status']}")
        wait = attempt.report.wait or ""
        if answer.get("state") == "SCHEDULED" and "children" in wait and "until" not in wait:
            attempt.task.waits_for_children = True

    def answer_inquiry(self, dice):
        project.current.set(project.Script(self.project, dice))
        answered = self.workers[-1].answer_inquiry()
        if answered is not None:
            self.log(f"the inquiry about {self.history.tasks[answered[0]].name} finds {answered[1]}")
        return answered is not None


@contextmanager
def _busy(attempt):
    attempt.is_busy = True
    try:
        yield
    finally:
        attempt.is_busy = False


def _without_handled_exception(function, *arguments):
    """An attempt can run in the middle of another's `except Cancelled`, and must not look as if it undid too."""
    try:
        raise LookupError
    except LookupError as cover:
        cover.__context__ = None
        function(*arguments)
