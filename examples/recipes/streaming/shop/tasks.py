import time
from uuid import UUID

from orbit_sdk.contrib.django import task

from shop.llm import stream_answer
from shop.models import Answer


@task(tags=lambda answer_id: f"answer:{answer_id}")
def write_answer(answer_id: UUID):
    answer = Answer.objects.filter(pk=answer_id)
    text = ""
    next_save = 0
    for piece in stream_answer(answer.get().question):
        text += piece
        if time.monotonic() >= next_save:
            answer.update(text=text)
            next_save = time.monotonic() + 0.2
    answer.update(text=text, is_complete=True)
