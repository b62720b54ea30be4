"""Plans, which the manual calls schedules: they submit tasks at set times.

A plan's *definition* says when to submit which task, and is stored as a *version* that never changes. A *firing* is the
handling of one fire time. The *anchor* is the time at which the active version was activated. The `misfire` rule
decides which late times still fire, and the `overlap` rule whether one fires while an earlier task is unfinished.

A plan is either set at run time, or declared in the code of a program, its *source*. Each worker of a source regularly
sends the whole *set* of plans and tasks that its code declares, in a *sync*. A plan that its source no longer declares
is marked `removed`: it stops firing, but keeps its row. An *alias* is a former name of a plan or task, and a *rollback*
is a deploy of old code. A run-time plan's *own options* are those that were set with it. A worker *refreshes* the
others from its task's code.
"""
