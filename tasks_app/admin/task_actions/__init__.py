"""Actions on one task or on many: submit, cancel, replay, run now, signal, resolve and dismiss.

An action on one task calls the domain with the principal that `allowed` returns after checking the operator's right and
tenant. `guarded` adds the revision that the form showed, so that the domain refuses a task that has changed.

An action on many must affect only the tasks that the operator has reviewed. So its confirmation page signs a
*selection* into the form, and the POST stores a *bulk operation*, which the servers then run.

- To *resolve* an UNKNOWN task is to decide its outcome. The domain calls this reconciliation.
- A task's `steps` goes from NONE through SIGNALS and RECORDED to OPEN. Below RECORDED, no step has completed.
- A *delayed* task is scheduled for later and has never started, unlike one that waits for a retry.
"""
