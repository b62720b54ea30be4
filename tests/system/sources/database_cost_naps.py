# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
@task
def nap(number):
    time.sleep(0.004 * (1 + number % 9))  # 20 ms on average. Tasks of one length would finish together.


def enqueue_naps(count):
    if count == 1:
        nap.enqueue(4)
    else:
        nap.get_backend().enqueue_many(nap, [((number,), {}) for number in range(count)])
