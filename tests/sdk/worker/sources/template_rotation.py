# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
START, NAMES = 1_700_006_400, ("size", "interval", "midnight", "delayed")


def set_clock(now):
    time.time = lambda: now


def write(number):
    set_clock(START + number * 8640)  # ten lines a day
    logging.error("%02d", number)
    for name in NAMES:
        os.utime(name, (time.time(), time.time()))


set_clock(START)
for name in NAMES:
    open(name, "w").close()
    os.utime(name, (START, START))
logging.root.handlers = [
    MemoryHandler(1, target=RotatingFileHandler("size", maxBytes=31, backupCount=4)),
    TimedRotatingFileHandler("interval", "D", backupCount=4, utc=True),
    TimedRotatingFileHandler("midnight", "midnight", backupCount=4, utc=True),
    TimedRotatingFileHandler("delayed", "D", backupCount=4, utc=True, delay=True),
]
template = Template()
for number in range(50):
    in_child(f"write({number})") if number % 7 else write(number)
