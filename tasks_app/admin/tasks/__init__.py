"""The task list, its search and export, and the page of one task."""
