import subprocess
from orbit_sdk import Worker

worker = Worker.from_env(queues=["reports"], concurrency=1)


@worker.handler("shell", process=True)
def shell(context, command):
    return subprocess.run(command, shell=True).returncode


worker.run()
