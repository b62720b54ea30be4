"""The operations with which clients and operators cancel, replay or hasten existing tasks.

A replay's original is also called its *source*. A bulk action applies a *verb* to a *selection*: a list of tasks with
the revisions that were seen. It stops early once `is_over()` says that its time has run out.

A cancel of many tasks must not start one that it has yet to reach. So its first *pass* leaves the tasks whose end would
let another start DEFERRED, and a second (`is_final`) cancels those. UNFINISHED means that its time ran out.
"""
