"""Reports for the admin site and the API.

The *backlog* is the due tasks that no worker has claimed, whether READY or still SCHEDULED. A *group* is the READY
tasks with one lane, handler and tier, which are one range of the claim index. A *long* queue has more than `LONG_QUEUE`
tasks. A priority is *starving* if one of its tasks has waited for `ORBIT_STARVATION_ALERT_MS`, unless that task is
*blocked* on purpose: its handler is paused, or its fairness key is paused or at a limit. The caller of a function
without a principal must have checked permissions.

*Tallies* are event counts. A *span* is the time that one row of them covers, and a *period* is what a report shows.

Under AGED, a priority's head start is its *advantage*. The indexes have no column for the priority, so queries derive
it from this equation, which holds under both policies:

    advantage = available_at - dispatch_at = (priority + tier) * AGED_STEP_SECONDS
"""
