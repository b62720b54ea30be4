# A test may join this source with others, which define or use some of its names.
# ruff: noqa: F821
@task
def failed(number, error):
    with open("calls", "a") as calls:
        print(error["message"], file=calls)


@task(on_failure=failed)
def export(number):
    raise ValueError(["disk full 😀", "plain"][number])
