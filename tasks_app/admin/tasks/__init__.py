"""The admin pages of tasks. Start with `TaskAdmin` in `task_admin.py`, which says where each page is."""
