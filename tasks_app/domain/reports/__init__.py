"""Reports for the admin site and the API.

The *backlog* is the due tasks that no worker has claimed, whether READY or still SCHEDULED. A *group* is the READY
tasks with one lane, handler and tier, which are one range of the claim index. A *long* queue has more than `LONG_QUEUE`
tasks. The caller of a function without a principal must have checked permissions.

*Tallies* are event counts. A *span* is the time that one row of them covers, and a *period* is what a report shows.

Under the priority policy STRICT, a higher priority always goes first, and `tier` is the negated priority. Under AGED,
`tier` is 0, and a priority only gives a head start, the *advantage*. The indexes have no column for the priority, so
queries derive it from this equation:

    advantage = available_at - dispatch_at = (priority + tier) * AGED_STEP_SECONDS
"""
