"""A Django project whose tasks snooze and fail in every way during the fault run. `courier_processes` starts it."""
