"""Applies the changes that time causes.

A task's generated column `wake_at` says when its next change of state is due. A task is *busy* if another transaction
has locked it.
"""
