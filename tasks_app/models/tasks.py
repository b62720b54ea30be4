"""Models of tasks and their attempts. Every rule that a row can break is a named CHECK constraint."""

from django.db import models
from django.db.models import F, Q

from tasks_app import limits
from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, check, exactly_when, in_range, is_member, only_when
from tasks_app.models.generated import ATTENTION, DISPATCH_AT, WAKE_AT, computed
from tasks_app.models.tenancy import Application, Handler, Namespace, Queue, ResourceKey
from tasks_app.states import FINAL_STATES, LEASED, AttemptState, Lane, RetryMode, Steps, StepState, TaskState

_STORED_RETRY_MODES = {mode.value: mode.label for mode in (RetryMode.NEVER, RetryMode.SAFE)}

_LEASED = Q(state__in=sorted(LEASED))
_ENDED = Q(state__in=sorted(FINAL_STATES))
_CLAIM_ORDER = ("tier", "dispatch_at", "available_at", "task_id")  # the order in which tasks are claimed


class Task(models.Model):
    """One unit of work. Only `domain/tasks/transitions.py` changes its state."""

    task_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    namespace = Reference(Namespace, db_comment="tenant")
    application = Reference(Application, db_comment="owner of the namespace")
    queue = Reference(Queue, db_comment="the line it stands in")
    handler = Reference(Handler, db_column="handler_ref", db_comment="handler and version as a small integer")
    payload_version = ExactTextField(max_length=128, db_comment="printable")
    payload = LongTextField(db_comment="JSON exactly as sent")
    priority = models.SmallIntegerField(db_comment="AGED 0..9, STRICT -9..9")
    tier = models.SmallIntegerField(db_comment="STRICT: minus the priority, so that ascending is urgent first; AGED: 0")
    state = AsciiField(max_length=9, choices=TaskState.choices, db_comment="see states.py")
    lane = models.SmallIntegerField(
        choices=Lane.choices,
        default=Lane.OPEN,
        db_comment="READY: 0 open, 1 open keyed, 2 held, 3 yielded; SCHEDULED: 4 back-off",
    )
    revision = models.BigIntegerField(default=1, db_comment="grows by one with every change that has an event")
    attempts = models.IntegerField(default=0, db_comment="starts so far")
    max_attempts = models.IntegerField(db_comment="most starts")
    losses = models.IntegerField(default=0, db_comment="leases that ran out on a started attempt")
    retry_mode = AsciiField(max_length=5, choices=_STORED_RETRY_MODES, db_comment="NEVER or SAFE")
    initial_backoff_ms = models.BigIntegerField(default=0, db_comment="SAFE: wait before the second start")
    max_backoff_ms = models.BigIntegerField(default=0, db_comment="SAFE: longest wait")
    multiplier = models.SmallIntegerField(default=1, db_comment="SAFE: growth of the wait")
    available_at = InstantField(db_comment="earliest start (microseconds since the epoch, UTC)")
    dispatch_at = computed(
        DISPATCH_AT,
        output_field=InstantField(),
        db_comment="order within a queue: available_at - priority x 30 s (AGED), available_at (STRICT)",
    )
    visible_at = InstantField(
        null=True, db_comment="a yielded task is not claimed before; leaves its place in line alone"
    )
    deadline_at = InstantField(null=True, db_comment="total deadline")
    attempt_timeout_ms = models.BigIntegerField(null=True, db_comment="longest single attempt")
    resource = Reference(ResourceKey, null=True, db_column="resource_ref", db_comment="resource key as an integer")
    fencing_token = models.BigIntegerField(default=0, db_comment="grows with every reservation")
    attempt_id = IdField(null=True, db_comment="the current reservation or attempt")
    session_id = IdField(null=True, db_comment="worker session that holds it")
    lease_until = InstantField(null=True, db_comment="when the reservation or the running lease ends")
    started_at = InstantField(null=True, db_comment="start of the running attempt")
    cancel_requested_at = InstantField(null=True, db_comment="when the cancel of a running task was asked for")
    yields = models.IntegerField(default=0, db_comment="reservations given way so far")
    yieldable = models.BooleanField(default=True, db_comment="false once max_yields is reached")
    result = LongTextField(null=True, db_comment="JSON exactly as reported")
    error = LongTextField(null=True, db_comment='JSON {"code","message","details"?}')
    error_code = ExactTextField(max_length=128, null=True, db_comment="error.code, to group by")
    replayed_from = IdField(null=True, db_comment="the task this one replays")
    replayed_as = IdField(null=True, db_comment="the task that replays this one")
    dismissed_at = InstantField(null=True, db_comment="taken out of the dead letters")
    plan_id = IdField(null=True, db_comment="the plan that fired it")
    parent_task_id = IdField(null=True, db_comment="the running task that submitted it")
    traceparent = AsciiField(max_length=55, null=True, db_comment="W3C trace context of the submit")
    created_at = InstantField(db_comment="acceptance (microseconds since the epoch, UTC)")
    updated_at = InstantField(db_comment="last change that has an event")
    finished_at = InstantField(null=True, db_comment="end")
    wake_at = computed(
        WAKE_AT, output_field=InstantField(null=True), db_comment="when maintenance must look at the row; NULL: never"
    )
    attention = computed(
        ATTENTION,
        output_field=AsciiField(max_length=7, null=True),
        db_comment="UNKNOWN or DEAD: waits for a person; NULL otherwise",
    )
    steps = models.SmallIntegerField(
        choices=Steps.choices, db_default=0, db_comment="0 none, 1 signals only, 2 steps, 3 steps with an open one"
    )
    reference = IdField(null=True, db_comment="second ID: the first 32 hex digits of the idempotency key's SHA-256")
    fairness_key = ExactTextField(max_length=128, null=True, db_comment="tasks with one key share a part of the slots")
    superseded_by = IdField(null=True, db_comment="the later task of a debounced burst that replaced this one")
    origin = AsciiField(max_length=64, null=True, db_comment="identifies the work across replays and restores")
    unique_key = ExactTextField(max_length=128, null=True, db_comment="submits with this key join the unfinished task")
    expires_in_ms = models.BigIntegerField(null=True, db_comment="as submitted; a replay gets this period again")
    is_sensitive = models.BooleanField(null=True, db_comment="true: the payload is hidden and later erased; else NULL")
    erased_at = InstantField(null=True, db_comment="when the sensitive payload was erased")
    retry_on_request = models.BooleanField(null=True, db_comment="true: NEVER stands for ON_REQUEST; else NULL")
    tags = LongTextField(null=True, db_comment="JSON list, indexed by orbit_task_tag; NULL: no tags")
    sequence_key = ExactTextField(max_length=128, null=True, db_comment="tasks with one key run in order")
    sequence_continues = models.BooleanField(null=True, db_comment="true: its failure halts no sequence; else NULL")

    class Meta:
        db_table = "orbit_task"
        permissions = [
            ("read_payload", "Can read payloads, results and errors"),
            ("cancel_task", "Can cancel tasks"),
            ("reconcile_task", "Can reconcile tasks with an unknown outcome"),
            ("replay_task", "Can replay one task"),
            ("replay_tasks", "Can replay many tasks at once"),
            ("dismiss_task", "Can dismiss dead letters"),
            ("dismiss_tasks", "Can dismiss many dead letters at once"),
            ("submit_task", "Can submit tasks"),
            ("cancel_tasks", "Can cancel many tasks at once"),
            ("export_tasks", "Can export tasks"),
            ("run_task_now", "Can run a delayed or retrying task now"),
            ("run_tasks_now", "Can run many delayed or retrying tasks now"),
        ]
        constraints = [
            is_member("task_state_known", "state", TaskState.values),
            is_member("task_retry_mode_known", "retry_mode", list(_STORED_RETRY_MODES)),
            in_range("task_lane_known", "lane", min(Lane.values), max(Lane.values)),
            in_range("task_priority_in_range", "priority", limits.STRICT_PRIORITY_MIN, limits.STRICT_PRIORITY_MAX),
            check("task_tier_is_zero_or_minus_priority", Q(tier=0, priority__gte=0) | Q(tier=F("priority") * -1)),
            at_least("task_revision_positive", "revision", 1),
            at_least("task_attempts_not_negative", "attempts", 0),
            at_least("task_losses_not_negative", "losses", 0),
            at_least("task_yields_not_negative", "yields", 0),
            at_least("task_fencing_token_not_negative", "fencing_token", 0),
            check("task_attempts_within_max", Q(max_attempts__gte=1, attempts__lte=F("max_attempts"))),
            check("task_losses_within_attempts", Q(losses__lte=F("attempts"))),
            check(
                "task_back_off_in_range",
                Q(
                    initial_backoff_ms__gte=0,
                    max_backoff_ms__gte=F("initial_backoff_ms"),
                    max_backoff_ms__lte=limits.RETRY_BACKOFF_MS_MAX,
                    multiplier__gte=limits.RETRY_MULTIPLIER_MIN,
                    multiplier__lte=limits.RETRY_MULTIPLIER_MAX,
                ),
            ),
            in_range(
                "task_attempt_timeout_in_range",
                "attempt_timeout_ms",
                limits.ATTEMPT_TIMEOUT_MS_MIN,
                limits.ATTEMPT_TIMEOUT_MS_MAX,
                null=True,
            ),
            # A lease, its holder and its attempt exist exactly while the task is reserved or running.
            exactly_when("task_lease_iff_leased", "lease_until", condition=_LEASED),
            exactly_when("task_attempt_id_iff_leased", "attempt_id", condition=_LEASED),
            exactly_when("task_session_iff_leased", "session_id", condition=_LEASED),
            exactly_when("task_started_at_iff_running", "started_at", condition=Q(state=TaskState.RUNNING)),
            exactly_when("task_finished_at_iff_ended", "finished_at", condition=_ENDED),
            exactly_when(
                "task_visible_at_iff_yielded", "visible_at", condition=Q(state=TaskState.READY, lane=Lane.YIELDED)
            ),
            # BACK_OFF is for SCHEDULED tasks, every other lane but OPEN for READY ones.
            check(
                "task_lane_fits_state",
                Q(lane=Lane.OPEN)
                | Q(state=TaskState.READY, lane__lt=Lane.BACK_OFF)
                | Q(state=TaskState.SCHEDULED, lane=Lane.BACK_OFF),
            ),
            check(
                "task_keyed_lane_needs_resource",
                Q(lane__in=[Lane.OPEN, Lane.YIELDED, Lane.BACK_OFF]) | Q(resource__isnull=False),
            ),
            check(
                "task_ready_with_resource_is_not_open",
                Q(resource__isnull=True)
                | ~Q(state=TaskState.READY)
                | Q(lane__in=[Lane.KEYED, Lane.HELD, Lane.YIELDED]),
            ),
            only_when(
                "task_cancel_requested_only_once_started",
                "cancel_requested_at",
                condition=Q(state=TaskState.RUNNING) | Q(state=TaskState.UNKNOWN) | _ENDED,
            ),
            only_when("task_result_only_when_succeeded", "result", condition=Q(state=TaskState.SUCCEEDED)),
            exactly_when("task_error_code_iff_error", "error_code", condition=Q(error__isnull=False)),
            check("task_failed_has_error", ~Q(state=TaskState.FAILED) | Q(error__isnull=False)),
            only_when(
                "task_replayed_only_from_an_unsuccessful_end",
                "replayed_as",
                condition=Q(state__in=[TaskState.FAILED, TaskState.EXPIRED, TaskState.CANCELED]),
            ),
            only_when("task_dismissed_only_when_failed", "dismissed_at", condition=Q(state=TaskState.FAILED)),
        ]
        indexes = [
            # Claims: one seek per (queue, lane, handler) that gives tasks in order. See
            # docs/internals/decisions/claim-index.md.
            models.Index(fields=["queue", "state", "lane", "handler", *_CLAIM_ORDER], name="task_to_claim"),
            # Sweeps: the due tasks of each application, oldest first.
            models.Index(fields=["application", "wake_at"], name="task_to_wake"),
            # Waiters of one resource key, grouped by queue and handler, in order.
            models.Index(
                fields=["resource", "state", "lane", "queue", "handler", *_CLAIM_ORDER],
                name="task_waiting_for_resource",
            ),
            # The slots that a fairness key holds, and its ready tasks in order. See
            # docs/internals/decisions/fairness-keys.md.
            models.Index(
                fields=["queue", "state", "fairness_key", "lane", "handler", *_CLAIM_ORDER], name="task_of_fairness_key"
            ),
            # Lists: newest first in a namespace or a queue, and tasks that need attention.
            models.Index(fields=["namespace", "task_id"], name="task_in_namespace"),
            models.Index(fields=["namespace", "attention", "task_id"], name="task_needing_attention"),
            # Lookups by reference. Neither column changes, so claims and finishes never write to this index.
            models.Index(fields=["reference", "namespace"], name="task_by_reference"),
        ]

    def __str__(self) -> str:
        return self.task_id


class Attempt(models.Model):
    """One start of a task, and what was reported of it."""

    attempt_id = IdField(primary_key=True, db_comment="32 hex digits; the reservation's id")
    task = Reference(Task, related_name="starts", db_comment="of what")
    number = models.IntegerField(db_comment="1 for the first start of the task")
    fencing_token = models.BigIntegerField(db_comment="the token it holds or held")
    session_id = IdField(db_comment="worker session that started it")
    worker_name = ExactTextField(max_length=128, db_comment="as announced by the worker")
    node_id = ExactTextField(max_length=64, db_comment="Orbit node that granted the start")
    state = AsciiField(max_length=9, choices=AttemptState.choices, db_comment="RUNNING until reported or lost")
    started_at = InstantField(db_comment="microseconds since the epoch, UTC")
    finished_at = InstantField(null=True, db_comment="report or loss")
    progress_percent = models.SmallIntegerField(null=True, db_comment="last reported progress, 0..100")
    progress_message = models.CharField(max_length=1000, null=True, db_comment="last reported progress")
    report_digest = DigestField(max_length=32, null=True, db_comment="SHA-256 of the accepted report, to know a repeat")
    result = LongTextField(null=True, db_comment="reported result, where the task did not keep it")
    error = LongTextField(null=True, db_comment="reported error")
    late_report = LongTextField(null=True, db_comment="a report that came too late: kept as evidence, changes nothing")
    late_report_at = InstantField(null=True, db_comment="when the late report came")
    runs_until = InstantField(null=True, db_comment="a lease after its last late renewal; started_at: it has ended")
    snoozed_until = InstantField(null=True, db_comment="when the task asked to run again; NULL: it did not snooze")
    is_atomic = models.BooleanField(db_default=False, db_comment="its work commits with a completion record")
    reconcile_after_ms = models.BigIntegerField(null=True, db_comment="waiting time of an inquiry; NULL: no inquiry")

    class Meta:
        db_table = "orbit_attempt"
        constraints = [
            models.UniqueConstraint(fields=["task", "number"], name="attempt_number_unique"),
            at_least("attempt_number_positive", "number", 1),
            at_least("attempt_fencing_token_positive", "fencing_token", 1),
            exactly_when("attempt_finished_at_iff_over", "finished_at", condition=~Q(state=AttemptState.RUNNING)),
            in_range("attempt_progress_in_range", "progress_percent", 0, 100, null=True),
            exactly_when("attempt_late_report_has_time", "late_report_at", condition=Q(late_report__isnull=False)),
        ]

    def __str__(self) -> str:
        return f"{self.task_id} #{self.number}"


class Step(models.Model):
    """A named part of a task whose outcome is recorded, so that a later attempt does not do it again."""

    step_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    task = Reference(Task, db_comment="of what")
    name = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    number = models.IntegerField(db_comment="place in the order in which the steps were first recorded")
    state = AsciiField(max_length=6, choices=StepState.choices, db_comment="see states.py")
    size = models.IntegerField(default=0, db_comment="bytes of the result")
    result = LongTextField(null=True, db_comment="JSON exactly as reported")
    attempt = models.IntegerField(db_comment="number of the attempt that recorded it last; of a signal: starts so far")
    begun_at = InstantField(null=True, db_comment="when a step that must not run twice was begun")
    done_at = InstantField(null=True, db_comment="when its result was recorded")
    decided_by = ExactTextField(max_length=150, null=True, db_comment="who said that it did happen; NULL: its worker")
    reconcile_after_ms = models.BigIntegerField(null=True, db_comment="waiting time of an inquiry; NULL: no inquiry")
    reconcile_call = LongTextField(null=True, db_comment="OPEN: JSON that tells a worker how to answer the inquiry")

    class Meta:
        db_table = "orbit_step"
        default_permissions = ()  # the page of the task shows them
        constraints = [
            models.UniqueConstraint(fields=["task", "name"], name="step_name_unique"),
            is_member("step_state_known", "state", StepState.values),
            exactly_when("step_done_at_iff_done", "done_at", condition=Q(state__in=[StepState.DONE, StepState.SIGNAL])),
        ]
        # Lists a task's steps in order, and gives their count and size without reading the results.
        indexes = [models.Index(fields=["task", "number", "state", "size"], name="step_in_order")]

    def __str__(self) -> str:
        return f"{self.task_id} {self.name}"


class Wait(models.Model):
    """What a suspended task is waiting for. It applies while the task is SCHEDULED, until it restarts."""

    task = models.OneToOneField(
        Task, primary_key=True, on_delete=models.DO_NOTHING, db_constraint=False, db_comment="which task"
    )
    attempt = models.IntegerField(db_comment="the attempt that ended in this wait; a later one makes it void")
    until = InstantField(null=True, db_comment="when it ends at the latest; NULL: it may last as long as the task")
    signals = LongTextField(db_comment="JSON list of the names of signals, any of which ends it")
    child_id = IdField(
        null=True, db_comment="a child that had not ended when it was looked at; NULL: it is not about children"
    )

    class Meta:
        db_table = "orbit_wait"
        default_permissions = ()  # the page of the task shows them
        indexes = [models.Index(fields=["child_id"], name="wait_for_child")]

    def __str__(self) -> str:
        return self.task_id


class Child(models.Model):
    """Which task submitted which. A table of its own, so that tasks without a parent need no further index."""

    child_id = IdField(primary_key=True, db_comment="the task that was submitted")
    parent_id = IdField(db_comment="the running task that submitted it")

    class Meta:
        db_table = "orbit_child"
        default_permissions = ()  # the page of the task shows them
        indexes = [models.Index(fields=["parent_id", "child_id"], name="child_of_parent")]

    def __str__(self) -> str:
        return self.child_id
