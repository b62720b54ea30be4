"""Stored Celery messages. Those without the member `hidden` are as release 1.6.0 wrote them."""

CELERY_ID = "0b1e6f0c-7f0e-4a53-9d55-3c1c8a1f2b77"
REPRS = {"argsrepr": "('a.pdf',)", "kwargsrepr": "{'pages': (1, 2)}"}
LATER = {"task": "notify", "args": ["s3cret"], "kwargs": {}, "options": {"argsrepr": "(***)"}}


def payload(*, hidden=None, body=None, chain=None, **more_kwargs):
    own = {"reference": "a" * 32, **({} if hidden is None else {"hidden": hidden})}
    own |= {"headers": {"id": CELERY_ID, **REPRS}, "properties": {}}
    if body:
        return {"celery": {**own, "content_type": "application/x-python-serialize", "body": body}}
    return {"args": ["a.pdf"], "kwargs": {"pages": [1, 2], **more_kwargs}, "celery": {**own, "embed": {"chain": chain}}}


SHOWN = {
    "json": (payload(hidden=False), '"a.pdf", pages=[1, 2]'),
    "old-json": (payload(), "'a.pdf', pages=(1, 2)"),
    "long": (payload(hidden=False, chain=["x" * 5000]), '"a.pdf", pages=[1, 2]'),
    "pickle": (payload(body="x" * 5000), "'a.pdf', pages=(1, 2)"),
    "large": ({"celery": {"reference": "a" * 32, "id": CELERY_ID, **REPRS}}, "'a.pdf', pages=(1, 2)"),
    "old-large": ({"celery": {"reference": "a" * 32, "id": CELERY_ID}}, "…"),
}
HIDDEN = {
    "marked": payload(hidden=True, token="s3cret" * 1000),
    "old": payload(token="s3cret"),
    "old-pickle": payload(body="s3cret"),
    "old-chain": payload(chain=[LATER]),
}
