"""The App that the guides use."""

from tests.guides.examples import define

app = define(globals(), "app", "def send_email")["app"]


@app.task
def price(line):
    return line * 10


@app.task
def total(prices):
    return sum(prices)
