"""Models of plans, and of their versions and firings.

A *source* is a program that declares plans in its code, which its workers regularly send to the server in a *sync*.

A plan that a program creates at run time has no `source`. When a deploy changes its task's options, the plan gets them
too, except for its `own_options`. Only a worker can compute the options, so a sync asks one to *refresh* the plan.
`refreshed_by` keeps that worker from being asked twice, and is cleared when the plan's definition changes.
"""

from django.db import models
from django.db.models import F, Q

from tasks_app.fields import AsciiField, ExactTextField, IdField, InstantField, LongTextField, Reference
from tasks_app.models.constraints import at_least, check, exactly_when, is_member
from tasks_app.models.tenancy import Namespace


class FiringStatus(models.TextChoices):
    ACCEPTED = "ACCEPTED", "Accepted"
    REFUSED = "REFUSED", "Refused"  # The submission failed, and the firing has the error.
    SKIPPED = "SKIPPED", "Skipped"  # Overlap is not allowed and an earlier task is unfinished, or a unique key is held.
    MISSED = "MISSED", "Missed"  # Its time passed too long ago, and the plan does not make it up.


class Plan(models.Model):
    """A schedule that submits tasks. Its timing and its task are defined by the active `PlanVersion`."""

    plan_id = IdField(primary_key=True, db_comment="32 hex digits")
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to", db_index=True)
    name = ExactTextField(max_length=128, db_comment="printable, unique in the namespace")
    active_version = models.IntegerField(default=1, db_comment="the version that fires")
    versions = models.IntegerField(default=1, db_comment="number of versions")
    paused = models.BooleanField(default=False, db_comment="runs that fall due during a pause are never made up")
    note = models.CharField(max_length=1000, null=True, db_comment="the reason given for the last pause or resume")
    revision = models.BigIntegerField(default=1, db_comment="increases with each change")
    activated_at = InstantField(db_comment="the time from which intervals are counted")
    next_fire_at = InstantField(null=True, db_comment="time of the next run; NULL: paused, or no run is left")
    last_fired_at = InstantField(null=True, db_comment="scheduled time of the last firing")
    missed = models.BigIntegerField(default=0, db_comment="number of missed runs")
    source = ExactTextField(max_length=128, null=True, db_comment="program that declares it in code; NULL: none")
    removed = models.BooleanField(
        default=False, db_default=False, db_comment="whether its source has stopped declaring it"
    )
    own_options = LongTextField(
        null=True, db_comment="JSON: the options that do not follow its task's code; NULL: not known yet"
    )
    refreshed_by = IdField(null=True, db_comment="the worker that has compared its definition with the task's code")
    created_by = IdField(null=True, db_comment="the credential that created it")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")
    updated_at = InstantField(db_comment="microseconds since the epoch, UTC")
    deleted_at = InstantField(null=True, db_comment="when it was deleted; the row stays for its history")
    deleted_name = ExactTextField(max_length=128, null=True, db_comment="its name before it was deleted")

    class Meta:
        db_table = "orbit_plan"
        permissions = [("operate_plan", "Can pause, resume and trigger plans"), ("edit_plan", "Can add and edit plans")]
        constraints = [
            models.UniqueConstraint(fields=["namespace", "name"], name="plan_name_unique"),
            at_least("plan_revision_positive", "revision", 1),
            check("plan_active_version_exists", Q(active_version__gte=1, active_version__lte=F("versions"))),
            check("plan_paused_fires_nothing", Q(paused=False) | Q(next_fire_at__isnull=True)),
            check("plan_removed_fires_nothing", Q(removed=False) | Q(next_fire_at__isnull=True, source__isnull=False)),
            # A deleted plan is paused, and has not fired since its deletion.
            check(
                "plan_deleted_fires_nothing",
                Q(deleted_at__isnull=True)
                | (Q(paused=True) & (Q(last_fired_at__isnull=True) | Q(last_fired_at__lte=F("deleted_at")))),
            ),
        ]
        indexes = [models.Index(fields=["next_fire_at"], name="plan_to_fire")]

    def __str__(self) -> str:
        return f"{self.namespace} / {self.shown_name}"

    @property
    def shown_name(self) -> str:
        """Returns the name to display. Deleting a plan overwrites `name`, so that a new plan can use it."""
        return self.deleted_name or self.name


class PlanVersion(models.Model):
    plan = Reference(Plan, related_name="version_set", db_comment="the plan that it belongs to")
    version = models.IntegerField(db_comment="1 for the plan's first version")
    definition = LongTextField(db_comment="the definition as JSON, as it was submitted")
    created_at = InstantField(db_comment="microseconds since the epoch, UTC")

    class Meta:
        db_table = "orbit_plan_version"
        constraints = [
            models.UniqueConstraint(fields=["plan", "version"], name="plan_version_unique"),
            at_least("plan_version_positive", "version", 1),
        ]


class PlanFiring(models.Model):
    """One scheduled run of a plan, and whether it submitted a task."""

    plan = Reference(Plan, related_name="firings", db_comment="the plan that it belongs to")
    version = models.IntegerField(db_comment="the version that fired")
    fire_time = InstantField(db_comment="the scheduled time")
    status = AsciiField(max_length=8, choices=FiringStatus.choices, db_comment="ACCEPTED, REFUSED, SKIPPED or MISSED")
    task_id = IdField(null=True, db_comment="the task it submitted")
    error = LongTextField(null=True, db_comment="JSON error of a refused firing")
    created_at = InstantField(db_comment="when the firing was recorded")

    class Meta:
        db_table = "orbit_plan_firing"
        constraints = [
            models.UniqueConstraint(fields=["plan", "fire_time"], name="plan_firing_unique"),
            is_member("plan_firing_status_known", "status", FiringStatus.values),
            exactly_when("plan_firing_accepted_has_task", "task_id", condition=Q(status=FiringStatus.ACCEPTED)),
            exactly_when("plan_firing_refused_has_error", "error", condition=Q(status=FiringStatus.REFUSED)),
        ]


# During a deploy, the workers of a source declare different sets. The newest that a running worker declares is in
# effect, and `PlanSetWorker` says which those are. `tasks` lets plans move with a task function that was renamed, or
# that has changed its queue.
class PlanSet(models.Model):
    """A set of plans that a source has declared. A set with a higher id is newer."""

    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    source = ExactTextField(max_length=128, db_comment="program that declares the plans")
    digest = AsciiField(max_length=64, db_comment="SHA-256 of the names and definitions, in hex")
    created_at = InstantField(db_comment="when it was first declared")
    tasks = LongTextField(null=True, db_comment="JSON: names and queues that the source's tasks have had")

    class Meta:
        db_table = "orbit_plan_set"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["namespace", "source", "digest"], name="plan_set_unique")]


class PlanSetWorker(models.Model):
    namespace = Reference(Namespace, db_comment="the namespace that it belongs to")
    worker_id = IdField(db_comment="an ID that the worker chooses")
    plan_set = Reference(PlanSet, db_comment="the set of plans that the worker declares")
    expires_at = InstantField(db_comment="when the worker counts as gone, unless it syncs again")

    class Meta:
        db_table = "orbit_plan_set_worker"
        default_permissions = ()
        constraints = [models.UniqueConstraint(fields=["namespace", "worker_id"], name="plan_set_worker_unique")]
