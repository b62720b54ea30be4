from orbit_sdk import App, Config, Debounce

app = App(Config(default_queue="reports"))


@app.task(fairness_key=lambda doc: f"owner-{doc}", debounce=Debounce(str, 5))
def index(doc): ...


@app.task(unique=True)
def sync(): ...
