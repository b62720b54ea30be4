"""Models of tasks, and of their attempts, steps, waits and children."""

from django.db import models
from django.db.models import F, Q

from tasks_app import limits
from tasks_app.fields import AsciiField, DigestField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, check, exactly_when, in_range, is_member, only_when
from tasks_app.models.generated import ATTENTION, DISPATCH_AT, WAKE_AT, computed
from tasks_app.models.tenancy import Application, Handler, Namespace, Queue, ResourceKey
from tasks_app.states import FINAL_STATES, LEASED, AttemptState, Lane, RetryMode, Steps, StepState, TaskState, WaitKind

_STORED_RETRY_MODES = {mode.value: mode.label for mode in (RetryMode.NEVER, RetryMode.SAFE)}

_LEASED = Q(state__in=sorted(LEASED))
_ENDED = Q(state__in=sorted(FINAL_STATES))
_CLAIM_ORDER = ("tier", "dispatch_at", "available_at", "task_id")


class Task(models.Model):
    """One stored call of a handler. Only the ledger changes its state.

    The task's admin page lists its fields in the order in which they are declared.
    """

    # Identity
    task_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    reference = IdField(null=True, db_comment="alternative ID: first 32 hex digits of the idempotency key's SHA-256")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    application = Reference(Application, db_comment="the application that owns the namespace")
    queue = Reference(Queue, db_comment="the queue that it was submitted to")
    tags = LongTextField(null=True, db_comment="JSON list, indexed by orbit_task_tag; NULL: no tags")

    # What to run
    handler = Reference(Handler, db_column="handler_ref", db_comment="the name and version of the handler that runs it")
    payload_version = ExactTextField(max_length=128, db_comment="version of the payload's format")
    payload = LongTextField(db_comment="the task's input as JSON, exactly as submitted")
    is_sensitive = models.BooleanField(
        null=True, db_comment="true if the payload is hidden and later erased, otherwise NULL"
    )
    erased_at = InstantField(null=True, db_comment="when the sensitive payload was erased")

    # Priority and state
    priority = models.SmallIntegerField(db_comment="higher runs first; 0 to 9 under AGED, -9 to 9 under STRICT")
    tier = models.SmallIntegerField(db_comment="first sort key of a claim: -priority under STRICT, 0 under AGED")
    state = AsciiField(max_length=9, choices=TaskState.choices, db_comment="see TaskState in states.py")
    lane = models.SmallIntegerField(
        choices=Lane.choices,
        default=Lane.OPEN,
        db_comment="part of the claim index: 0 open, 1 resource key free, 2 key busy, 3 yielded, 4 retry backoff",
    )
    revision = models.BigIntegerField(default=1, db_comment="version number, for optimistic locking")

    # Attempts and retries
    attempts = models.IntegerField(default=0, db_comment="number of attempts that have started")
    max_attempts = models.IntegerField(db_comment="maximum number of attempts; grows after a wait or a reconciliation")
    losses = models.IntegerField(default=0, db_comment="number of attempts whose lease expired; a wait resets it")
    retry_mode = AsciiField(
        max_length=5,
        choices=_STORED_RETRY_MODES,
        db_comment="SAFE or NEVER; ON_REQUEST is stored as NEVER with retry_on_request",
    )
    initial_backoff_ms = models.BigIntegerField(default=0, db_comment="delay before the first retry")
    max_backoff_ms = models.BigIntegerField(default=0, db_comment="maximum delay before a retry")
    multiplier = models.SmallIntegerField(default=1, db_comment="factor by which each retry's delay grows")

    # Start time and time limits
    available_at = InstantField(db_comment="earliest start, in microseconds since the epoch")
    dispatch_at = computed(
        DISPATCH_AT,
        output_field=InstantField(),
        db_comment="second sort key of a claim: available_at, less 30 s per priority level under AGED",
    )
    visible_at = InstantField(null=True, db_comment="when a yielded task can be claimed again")
    deadline_at = InstantField(null=True, db_comment="deadline for the task, across all attempts")
    expires_in_ms = models.BigIntegerField(null=True, db_comment="the submitted time to live, which a replay reuses")
    attempt_timeout_ms = models.BigIntegerField(null=True, db_comment="time limit of each attempt")

    # Reservation and lease
    resource = Reference(ResourceKey, null=True, db_column="resource_ref", db_comment="the resource key that it needs")
    fencing_token = models.BigIntegerField(default=0, db_comment="grows with each reservation, to reject old reports")
    attempt_id = IdField(null=True, db_comment="ID of the current reservation or attempt")
    session_id = IdField(null=True, db_comment="the worker session that holds the lease")
    lease_until = InstantField(null=True, db_comment="when the lease expires unless it is renewed")
    started_at = InstantField(null=True, db_comment="when the running attempt started")
    cancel_requested_at = InstantField(null=True, db_comment="when the running task was asked to stop")
    yields = models.IntegerField(default=0, db_comment="times that it gave up a reservation for a more urgent task")
    yieldable = models.BooleanField(default=True, db_comment="false once yields reaches ORBIT_MAX_YIELDS")

    # Outcome
    result = LongTextField(null=True, db_comment="the result as JSON, exactly as the worker sent it")
    error = LongTextField(null=True, db_comment="the error as JSON: code, message and optional details")
    error_code = ExactTextField(max_length=128, null=True, db_comment="copy of the error's code, for grouping")

    # Replay and dismissal
    replayed_from = IdField(null=True, db_comment="the task that this one replays")
    replayed_as = IdField(null=True, db_comment="the task that replays this one")
    first_task_id = IdField(null=True, db_comment="for a replay that does not start over: the task that began its work")
    is_corrected = models.BooleanField(
        null=True, db_comment="true if a replay since the first task has corrected its input, otherwise NULL"
    )
    dismissed_at = InstantField(null=True, db_comment="when it was dismissed from the dead letters")

    # What submitted it
    plan_id = IdField(null=True, db_comment="the plan (schedule) that submitted it")
    parent_task_id = IdField(null=True, db_comment="the running task that submitted it")
    traceparent = AsciiField(max_length=55, null=True, db_comment="W3C trace context of the submission")

    # Timestamps
    created_at = InstantField(db_comment="when it was accepted, in microseconds since the epoch")
    updated_at = InstantField(db_comment="when it last changed in a way that records an event")
    finished_at = InstantField(null=True, db_comment="when it reached a final state")

    # Derived values that keep queries cheap
    wake_at = computed(
        WAKE_AT,
        output_field=InstantField(null=True),
        db_comment="when maintenance must next check the task; NULL: never",
    )
    attention = computed(
        ATTENTION,
        output_field=AsciiField(max_length=7, null=True),
        db_comment="UNKNOWN for an unknown outcome, DEAD for a dead letter, otherwise NULL",
    )
    steps = models.SmallIntegerField(
        choices=Steps.choices,
        db_default=0,
        db_comment="what orbit_step has for it: 0 nothing, 1 only signals, 2 steps, 3 an open step",
    )

    # Keys and options
    fairness_key = ExactTextField(
        max_length=128, null=True, db_comment="tasks with the same key get one share of the queue's slots"
    )
    superseded_by = IdField(null=True, db_comment="the later task that replaced this debounced one")
    is_debounced = models.BooleanField(null=True, db_comment="true if it was submitted with debounce, otherwise NULL")
    follows_id = IdField(null=True, db_comment="the started task with its debounce key that must end before it starts")
    # A worker finds its completion records by this value. See `domain/core/records/origins.py`.
    origin = AsciiField(max_length=64, null=True, db_comment="identifies the work across replays and restores")
    unique_key = ExactTextField(
        max_length=128, null=True, db_comment="submissions with this key join the unfinished task"
    )
    sequence_key = ExactTextField(
        max_length=128, null=True, db_comment="tasks with the same key run one at a time, in order"
    )
    sequence_continues = models.BooleanField(
        null=True, db_comment="true if its sequence continues after it fails, otherwise NULL"
    )
    restored_at = InstantField(null=True, db_comment="time of a recovery before which it may have run without a record")
    retry_on_request = models.BooleanField(null=True, db_comment="true if the retry mode is ON_REQUEST, otherwise NULL")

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
            exactly_when("task_lease_iff_leased", "lease_until", condition=_LEASED),
            exactly_when("task_attempt_id_iff_leased", "attempt_id", condition=_LEASED),
            exactly_when("task_session_iff_leased", "session_id", condition=_LEASED),
            exactly_when("task_started_at_iff_running", "started_at", condition=Q(state=TaskState.RUNNING)),
            exactly_when("task_finished_at_iff_ended", "finished_at", condition=_ENDED),
            exactly_when(
                "task_visible_at_iff_yielded", "visible_at", condition=Q(state=TaskState.READY, lane=Lane.YIELDED)
            ),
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
            check(
                "task_restored_at_within_fencing_token",
                Q(restored_at=None) | Q(restored_at__gt=0, restored_at__lte=F("fencing_token")),
            ),
        ]
        indexes = [
            # Lets a claim read tasks in order, with one seek per queue, lane and handler.
            models.Index(fields=["queue", "state", "lane", "handler", *_CLAIM_ORDER], name="task_to_claim"),
            # Lets maintenance find the due tasks of each application, oldest first.
            models.Index(fields=["application", "wake_at"], name="task_to_wake"),
            # Finds the tasks that wait for a resource key, in order for each queue and handler.
            models.Index(
                fields=["resource", "state", "lane", "queue", "handler", *_CLAIM_ORDER],
                name="task_waiting_for_resource",
            ),
            # Counts the running tasks of a fairness key, and finds its ready tasks in order.
            models.Index(
                fields=["queue", "state", "fairness_key", "lane", "handler", *_CLAIM_ORDER], name="task_of_fairness_key"
            ),
            # These two list a namespace's tasks, newest first: all of them, or those that need an operator.
            models.Index(fields=["namespace", "task_id"], name="task_in_namespace"),
            models.Index(fields=["namespace", "attention", "task_id"], name="task_needing_attention"),
            # Finds a task by its reference. Neither column changes, so claims and finishes never write to this index.
            models.Index(fields=["reference", "namespace"], name="task_by_reference"),
        ]

    def __str__(self) -> str:
        return self.task_id


class Attempt(models.Model):
    """One run of a task, with the progress and outcome that its worker reported."""

    attempt_id = IdField(primary_key=True, db_comment="32 hex digits, assigned when the task was reserved")
    task = Reference(Task, related_name="starts", db_comment="the task that it belongs to")
    number = models.IntegerField(db_comment="1 for the task's first attempt")
    fencing_token = models.BigIntegerField(db_comment="the task's fencing token during this attempt")
    session_id = IdField(db_comment="worker session that started it")
    worker_name = ExactTextField(max_length=128, db_comment="the name that the worker announced")
    node_id = ExactTextField(max_length=64, db_comment="the node that recorded the start")
    state = AsciiField(max_length=9, choices=AttemptState.choices, db_comment="see AttemptState in states.py")
    started_at = InstantField(db_comment="microseconds since the epoch, UTC")
    finished_at = InstantField(null=True, db_comment="when the outcome was reported or the lease expired")
    progress_percent = models.SmallIntegerField(null=True, db_comment="last reported progress, from 0 to 100")
    progress_message = models.CharField(max_length=1000, null=True, db_comment="last reported progress message")
    report_digest = DigestField(
        max_length=32, null=True, db_comment="SHA-256 of the accepted report, to detect a duplicate"
    )
    result = LongTextField(null=True, db_comment="the reported result, if the task's row does not store it")
    error = LongTextField(null=True, db_comment="the reported error, as JSON")
    late_report = LongTextField(null=True, db_comment="a report that arrived too late, kept as evidence")
    late_report_at = InstantField(null=True, db_comment="when the late report arrived")
    # Its code may still be running after its lease has expired. Each renewal that its worker still sends extends this.
    runs_until = InstantField(null=True, db_comment="a lost attempt counts as running until then")
    has_ended = models.BooleanField(
        null=True, db_comment="true if its worker has reported an end without an outcome, otherwise NULL"
    )
    stopped_at = InstantField(null=True, db_comment="when its worker reported that a shutdown had ended its code")
    snoozed_until = InstantField(null=True, db_comment="when the task asked to run again; NULL: it did not snooze")
    is_uncounted = models.BooleanField(
        null=True, db_comment="true if it was interrupted after a step and used up no retry, otherwise NULL"
    )
    is_atomic = models.BooleanField(db_default=False, db_comment="whether its writes commit with a completion record")
    reconcile_after_ms = models.BigIntegerField(
        null=True, db_comment="how long its external calls may take to arrive; NULL: no reconcile function"
    )

    class Meta:
        db_table = "orbit_attempt"
        constraints = [
            models.UniqueConstraint(fields=["task", "number"], name="attempt_number_unique"),
            at_least("attempt_number_positive", "number", 1),
            at_least("attempt_fencing_token_positive", "fencing_token", 1),
            exactly_when("attempt_finished_at_iff_over", "finished_at", condition=~Q(state=AttemptState.RUNNING)),
            check("attempt_has_ended_true_or_null", Q(has_ended=None) | Q(has_ended=True)),
            in_range("attempt_progress_in_range", "progress_percent", 0, 100, null=True),
            exactly_when("attempt_late_report_has_time", "late_report_at", condition=Q(late_report__isnull=False)),
        ]

    def __str__(self) -> str:
        return f"{self.task_id} #{self.number}"


class Step(models.Model):
    """A named part of a task whose outcome is recorded, so that a later attempt does not repeat it."""

    step_id = IdField(primary_key=True, db_comment="32 hex digits, time-ordered")
    task = Reference(Task, db_comment="the task that it belongs to")
    name = ExactTextField(max_length=128, db_comment="printable, compared byte for byte")
    number = models.IntegerField(db_comment="position among the task's steps, in the order first recorded")
    state = AsciiField(max_length=6, choices=StepState.choices, db_comment="see StepState in states.py")
    size = models.IntegerField(default=0, db_comment="size of the result in bytes")
    result = LongTextField(null=True, db_comment="the result as JSON, exactly as the worker sent it")
    attempt = models.IntegerField(
        db_comment="the attempt that last recorded it; for a signal, the attempts started so far"
    )
    begun_at = InstantField(null=True, db_comment="when a step that must not run twice began")
    done_at = InstantField(null=True, db_comment="when its result was recorded")
    decided_by = ExactTextField(
        max_length=150, null=True, db_comment="who decided that it took effect; NULL: its worker"
    )
    reconcile_after_ms = models.BigIntegerField(
        null=True, db_comment="how long its external calls may take to arrive; NULL: no reconcile function"
    )
    reconcile_call = LongTextField(null=True, db_comment="for an open step, JSON that describes its reconcile call")
    wait_kind = AsciiField(
        max_length=6, null=True, choices=WaitKind.choices, db_comment="the wait whose deadline the result is, if any"
    )
    is_atomic = models.BooleanField(null=True, db_comment="true if it committed in a transaction, otherwise NULL")
    # The row with the task's highest number has its current totals, so that a new step needs no sum over all rows.
    total_steps = models.IntegerField(null=True, db_comment="in the task's last row: its DONE steps; NULL: not counted")
    total_step_bytes = models.IntegerField(null=True, db_comment="in the task's last row: the size of their results")
    total_signals = models.IntegerField(null=True, db_comment="in the task's last row: its signals")
    total_signal_bytes = models.IntegerField(null=True, db_comment="in the task's last row: their size in a frame")

    class Meta:
        db_table = "orbit_step"
        default_permissions = ()
        constraints = [
            models.UniqueConstraint(fields=["task", "name"], name="step_name_unique"),
            is_member("step_state_known", "state", StepState.values),
            exactly_when("step_done_at_iff_done", "done_at", condition=Q(state__in=[StepState.DONE, StepState.SIGNAL])),
            check("step_wait_kind_fits", Q(wait_kind=None) | Q(wait_kind__in=WaitKind.values, state=StepState.DONE)),
        ]
        indexes = [
            # Lists a task's steps in order, and gives their count and size without reading the results.
            models.Index(fields=["task", "number", "state", "size"], name="step_in_order"),
            # Finds what has changed since an attempt started.
            models.Index(fields=["task", "attempt"], name="step_of_attempt"),
        ]

    def __str__(self) -> str:
        return f"{self.task_id} {self.name}"


class Wait(models.Model):
    """What a suspended task is waiting for. It applies while the task is SCHEDULED, until it restarts."""

    task = models.OneToOneField(
        Task, primary_key=True, on_delete=models.DO_NOTHING, db_constraint=False, db_comment="the task's ID"
    )
    attempt = models.IntegerField(db_comment="the attempt that began the wait; a later attempt voids it")
    until = InstantField(null=True, db_comment="when the wait times out; NULL: no timeout")
    signals = LongTextField(db_comment="JSON list of signal names, any of which ends the wait")
    child_id = IdField(
        null=True, db_comment="a child that was unfinished at the last check; NULL: not waiting for children"
    )

    class Meta:
        db_table = "orbit_wait"
        default_permissions = ()
        indexes = [models.Index(fields=["child_id"], name="wait_for_child")]

    def __str__(self) -> str:
        return self.task_id


class StoppedWorkflow(models.Model):
    """A workflow that a cancel has ended after a once-only or atomic step. A replay deletes the row."""

    task_id = IdField(primary_key=True, db_comment="the canceled task's ID")
    namespace_id = IdField(db_comment="the namespace that it belongs to")
    dismissed_at = InstantField(null=True, db_comment="when it was dismissed; NULL: it needs attention")

    class Meta:
        db_table = "orbit_stopped_workflow"
        default_permissions = ()
        indexes = [models.Index(fields=["dismissed_at", "namespace_id", "task_id"], name="stopped_in_namespace")]

    def __str__(self) -> str:
        return self.task_id


class Child(models.Model):
    """Links a task to its parent. It is a separate table, so that tasks without a parent need no index entry."""

    child_id = IdField(primary_key=True, db_comment="the task that was submitted")
    parent_id = IdField(db_comment="the running task that submitted it")
    is_undo = models.BooleanField(null=True, db_comment="it undoes the work of its canceled parent; NULL: it does not")

    class Meta:
        db_table = "orbit_child"
        default_permissions = ()
        indexes = [models.Index(fields=["parent_id", "child_id"], name="child_of_parent")]

    def __str__(self) -> str:
        return self.child_id
