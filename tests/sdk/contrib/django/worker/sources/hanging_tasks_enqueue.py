from shop import tasks

tasks.start_a_process.enqueue().wait(90)  # An attempt that times out while its process starts does not run.
open("result", "w").write(tasks.in_thread.enqueue().id)
for name in ("in_process", "blocks_its_loop", "ignores_cancellation", "stops", "in_time"):
    getattr(tasks, name).enqueue()
tasks.of_app.delay()
tasks.of_app_stops.delay()
