# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
import atexit
import multiprocessing
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from django.tasks.signals import task_finished
from orbit_sdk import App, Config
from orbit_sdk.worker.running import stuck

stuck.RECEIVERS_SECONDS /= 3
trace.set_tracer_provider(TracerProvider())
app = App(Config(outbox=True))


def wait_for_release():
    while not Path("release").exists():
        time.sleep(0.1)


def observe(task_result, **kwargs):
    if task_result.args == ["block"]:
        wait_for_release()
    if task_result.args == ["die"]:
        os._exit(1)
    if task_result.args == ["slow"]:
        time.sleep(4)
        Path(f"observed_{task_result.id}").touch()


task_finished.connect(observe)


@task(process=True)
def has_span(observer):
    return trace.get_current_span().is_recording()


@task
def fails(observer):
    raise ValueError


@task
async def succeeds(observer):
    return 1


@app.task
async def blocks_the_loop():
    wait_for_release()


@task
def leaves_an_orphan():
    with ThreadPoolExecutor(1) as thread:  # When the thread ends, its child looks like an orphan.
        own = thread.submit(subprocess.Popen, ["sh", "-c", "exit 3"]).result()
    orphan = int(subprocess.check_output(["sh", "-c", "sleep 0.2 & echo $!"]))
    while Path(f"/proc/{orphan}").exists():
        time.sleep(0.1)
    return own.wait()


@task(process=True)
def waits_for_a_program(seconds):
    subprocess.run(["sh", "-c", f"echo $$ > program_{seconds}; exec sleep {seconds}"])


@task
def leaves_work():
    atexit.register(Path("exit function").touch)
    threading.Thread(target=time.sleep, args=(300,), daemon=False).start()
    ThreadPoolExecutor(1).submit(time.sleep, 300)
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=(300,))
    process.start()
    return process.pid
