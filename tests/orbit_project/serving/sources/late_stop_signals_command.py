import asyncio
import signal
import sys
import threading
from tasks_app.contract import stop_signals

number, stop_signals.DUPLICATE_SECONDS = map(int, sys.argv[1:])
signal.signal(number, signal.SIG_DFL)


class SignalWhileUnloading:
    def __del__(self, send=signal.raise_signal, number=number):
        send(number)


async def serve():
    stop = asyncio.Event()
    stop_signals.on_stop_signal(asyncio.get_running_loop(), stop.set)
    threading.Timer(0.05, signal.raise_signal, [number]).start()
    await stop.wait()


asyncio.run(serve())
signal.raise_signal(number)
last = SignalWhileUnloading()
