# A provider that records its calls. After the first piece, it waits for a file that is named after the question.
import time
from pathlib import Path


def stream_answer(question):
    with open("calls.txt", "a") as calls:
        print(question, file=calls)
    yield "Tea is <b>hot</b>."
    while not Path(question).exists():
        time.sleep(0.05)
    if Path(question).read_text() == "fail":
        raise ConnectionError("The provider hung up.")
    yield "\nLet it"
    yield " cool."
