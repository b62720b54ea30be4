from orbit_sdk.worker.running import stuck
from orbit_sdk.worker.stopping import draining
from orbit_sdk.worker.running import processes

stuck.WAIT_SECONDS = 60  # for a task's cleanup, before another child or thread takes its slot
processes.EXIT_SECONDS = 60  # for a child's exit handlers
draining.INTERRUPT_SECONDS = 60  # for the reports of a cold stop
