"""The HTTP adapter against a scripted upstream over real sockets."""

from __future__ import annotations

import gzip
import json
import socket
from dataclasses import replace

import pytest

from lifecycle_app.limits import UPSTREAM_ANSWER_BYTES_MAX
from lifecycle_app.upstream import HttpUpstream, Prepared, SubmitResult, excerpt, refusal
from tasks_app.errors import UpstreamFailed
from tasks_app.outbound import CallFault, call_once
from tests.lifecycle_app.site import UpstreamPlay
from tests.support.in_turn import in_turn
from tests.support.lifecycle.raw_upstream import Answering, answer_of

OPERATION_ID = "a" * 32
TOKEN = "upstream-token-that-must-not-leak"


@pytest.fixture
def play():
    with UpstreamPlay(token=TOKEN) as one:
        one.adapter = replace(one.adapter, timeout_ms=1000)
        yield one


def submit(play: UpstreamPlay, word: str):
    play.will("submit", 7, word)
    return submit_to(play.adapter)


def submit_to(adapter: HttpUpstream, prepared: str = "{}"):
    return adapter.submit(Prepared(prepared, 1), gid=7, operation_id=OPERATION_ID)


class TestPrepare:
    def test_the_answer_is_kept_exactly_and_its_size_is_what_is_metered(self, play):
        play.will("prepare", 7, "size:12")
        prepared = play.adapter.prepare(7)
        assert json.loads(prepared.text) == {"gid": 7, "name": "gallery 7", "size": 12}
        assert prepared.quantity == 12

    def test_a_missing_size_counts_as_one(self):
        answer = b'{"gid": 7, "name": "n", "digits": 1.10}'
        with serving(answer) as upstream:
            prepared = upstream.adapter.prepare(7)
        assert prepared == Prepared(answer.decode(), 1)

    @pytest.mark.parametrize("word", ["refuse", "error", "drop", "garbage", "bad_size", "slow:3000"])
    def test_every_failure_is_said_with_the_upstreams_word(self, play, word):
        play.will("prepare", 7, word)
        with pytest.raises(UpstreamFailed) as failed:
            play.adapter.prepare(7)
        detail = failed.value.details[0]
        assert detail["step"] == "prepare"
        assert detail["request"] == "GET /galleries/7"
        assert "status" in detail or "fault" in detail
        assert TOKEN not in json.dumps(failed.value.as_json())

    def test_a_refusal_carries_what_the_upstream_said(self, play):
        play.will("prepare", 7, "refuse")
        with pytest.raises(UpstreamFailed) as failed:
            play.adapter.prepare(7)
        assert failed.value.details[0]["status"] == 404
        assert "gallery 7 does not exist" in failed.value.details[0]["answer"]


class TestSubmit:
    @pytest.mark.parametrize("word", ["accept", "accept_200"])
    def test_a_json_object_with_200_or_201_is_accepted(self, play, word):
        outcome = submit(play, word)
        assert outcome.result is SubmitResult.ACCEPTED
        assert play.submissions["7"] == [OPERATION_ID]

    def test_4xx_is_an_explicit_refusal(self, play):
        outcome = submit(play, "refuse")
        assert outcome.result is SubmitResult.REFUSED
        assert refusal(outcome).details[0]["status"] == 422
        assert "may not be submitted" in refusal(outcome).details[0]["answer"]

    @pytest.mark.parametrize(
        ("word", "effects", "fault"),
        [
            ("error", 0, None),
            ("error_after_effect", 1, None),
            ("drop_before_effect", 0, CallFault.CONNECTION_BROKEN),
            ("drop_after_effect", 1, CallFault.CONNECTION_BROKEN),
            ("slow:3000", 1, CallFault.TIMED_OUT),
            ("slow_before_effect:3000", 0, CallFault.TIMED_OUT),
            ("drip", 1, CallFault.TIMED_OUT),  # one deadline covers the whole call: no single read times out
            ("cut", 1, CallFault.CONNECTION_BROKEN),
            ("garbage", 1, None),
            ("not_json", 1, None),
            ("array", 1, None),
            ("accepted_202", 1, None),
            ("redirect", 0, None),
            ("not_http", 1, CallFault.NOT_HTTP),
            ("long", 1, CallFault.ANSWER_TOO_LONG),
        ],
    )
    def test_anything_else_is_unknown_and_asked_once(self, play, word, effects, fault):
        outcome = submit(play, word)
        assert outcome.result is SubmitResult.UNKNOWN
        assert outcome.evidence.get("fault") == (None if fault is None else fault.value)
        assert len(play.submissions["7"]) == effects
        assert play.submits(7) == 1

    @pytest.mark.parametrize(
        ("sent", "fault"),
        [(b"", "CONNECTION_BROKEN"), (b"HTTP/1.1 201 Crea", "CONNECTION_BROKEN"), (b"220 hello\r\n\r\n", "NOT_HTTP")],
    )
    def test_who_hangs_up_before_the_answer_is_not_said_to_have_answered_nonsense(self, sent, fault):
        with Answering(sent) as upstream:
            outcome = submit_to(upstream.adapter)
        assert (outcome.result, outcome.evidence["fault"]) == (SubmitResult.UNKNOWN, fault)

    def test_no_connection_is_unknown_too(self):
        """What is not an explicit answer is never guessed. The evidence says that nothing was sent."""
        with socket.socket() as unused:
            unused.bind(("127.0.0.1", 0))
            outcome = submit_to(HttpUpstream(url=f"http://127.0.0.1:{unused.getsockname()[1]}", timeout_ms=1000))
        assert outcome.result is SubmitResult.UNKNOWN
        assert outcome.evidence["fault"] == "NOT_CONNECTED"

    def test_a_failed_read_says_that_there_was_no_connection(self):
        with socket.socket() as unused, pytest.raises(UpstreamFailed, match="cannot connect to the upstream"):
            unused.bind(("127.0.0.1", 0))
            HttpUpstream(url=f"http://127.0.0.1:{unused.getsockname()[1]}", timeout_ms=1000).prepare(7)

    def test_the_request_carries_the_prepared_object_digit_for_digit(self):
        prepared = '{"gid":7,"price":1.10,"big":9007199254740993,"e":1e400}'
        with serving(b"{}") as upstream:
            submit_to(upstream.adapter, prepared)
        head, _, body = upstream.request.partition(b"\r\n\r\n")
        assert body.decode() == f'{{"gid":7,"operation_id":"{OPERATION_ID}","prepared":{prepared}}}'
        assert head.startswith(b"POST /submissions HTTP/1.1\r\n")

    def test_the_token_is_sent_and_never_kept(self, play):
        outcome = submit(play, "accept")
        assert outcome.result is SubmitResult.ACCEPTED  # the fake refuses other tokens
        assert TOKEN not in json.dumps(outcome.evidence)
        assert TOKEN not in repr(play.adapter)


class TestLookup:
    def test_it_reports_what_the_upstream_knows(self, play):
        assert play.adapter.lookup(7).found is False
        submit(play, "drop_after_effect")
        looked_up = play.adapter.lookup(7)
        assert looked_up.found is True
        assert OPERATION_ID in looked_up.evidence["answer"]

    @pytest.mark.parametrize("word", ["error", "drop"])
    def test_an_upstream_that_cannot_say_has_not_said_no(self, play, word):
        play.will("lookup", 7, word)
        with pytest.raises(UpstreamFailed):
            play.adapter.lookup(7)


class TestBounds:
    def test_an_answer_of_just_the_limit_is_read_and_one_byte_more_is_not(self):
        for extra, fault in ((0, None), (1, CallFault.ANSWER_TOO_LONG)):
            body = b"[" + b" " * (UPSTREAM_ANSWER_BYTES_MAX - 2 + extra) + b"]"
            with serving(body) as upstream:
                answer = call_once("GET", upstream.url, timeout_ms=5000, body_bytes_max=UPSTREAM_ANSWER_BYTES_MAX)
            assert answer.fault is fault
            assert len(answer.body) == UPSTREAM_ANSWER_BYTES_MAX

    def test_proxies_of_the_environment_are_not_asked(self, play, monkeypatch):
        monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
        monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:9")
        assert submit(play, "accept").result is SubmitResult.ACCEPTED

    def test_an_excerpt_is_short_and_has_no_control_characters(self):
        shown = excerpt(b"a\x1b[31m\r\nb\xff" + b"x" * 100_000)
        assert len(shown) == 2000
        assert shown.isprintable()


def serving(body: bytes) -> Answering:
    return Answering(answer_of("200 X", body))


ACCEPTED_BODY = b'{"gid": 7, "operation_id": "x"}'
CHUNKED = b"HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n"
ODD_YET_ACCEPTED = {
    "another content type": answer_of("201 X\r\nContent-Type: text/html", ACCEPTED_BODY),
    "no content type": answer_of("200 X", b"{}"),
    "100 Continue first": b"HTTP/1.1 100 Continue\r\n\r\n" + answer_of("201 X", ACCEPTED_BODY),
    "chunked": CHUNKED + b"2\r\n{}\r\n0\r\n\r\n",
    "repeated headers": answer_of("201 X\r\nX-A: 1\r\nX-A: 2\r\nSet-Cookie: a=b", b"{}"),
    "until the connection ends": b"HTTP/1.1 201 X\r\n\r\n{}",
    "more behind the answer": answer_of("201 X", b"{}") + answer_of("500 X", b"{}"),
}
ODD_YET_REFUSED = {
    "a refusal with a cut body": answer_of("422 X", b"no", length=100),
    "a refusal that redirects": answer_of("409 X\r\nLocation: /submissions", b""),
}
NO_ANSWER = {
    "204": b"HTTP/1.1 204 No Content\r\n\r\n",
    "201 without a body": answer_of("201 X"),
    "206": answer_of("206 X", ACCEPTED_BODY),
    "a redirect to itself": answer_of("302 X\r\nLocation: /submissions"),
    "a permanent redirect that keeps the method": answer_of("308 X\r\nLocation: /submissions", b"{}"),
    "304": b"HTTP/1.1 304 Not Modified\r\n\r\n",
    "two lengths that differ": b"HTTP/1.1 201 X\r\nContent-Length: 2\r\nContent-Length: 30\r\n\r\n{}",
    "a length and chunks": b"HTTP/1.1 201 X\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n{}",
    "a negative length": b"HTTP/1.1 201 X\r\nContent-Length: -2\r\n\r\n{}",
    "a chunk that is none": CHUNKED + b"zz\r\n{}\r\n0\r\n\r\n",
    "chunks without an end": CHUNKED + b"2\r\n{}\r\n",
    "shorter than announced": answer_of("201 X", b"{}", length=3),
    "compressed unasked": answer_of("201 X\r\nContent-Encoding: gzip", gzip.compress(ACCEPTED_BODY)),
    "two documents": answer_of("201 X", b"{}{}"),
    "a duplicate key": answer_of("201 X", b'{"a": 1, "a": 2}'),
    "a byte order mark": answer_of("201 X", b"\xef\xbb\xbf{}"),
    "deep": answer_of("201 X", b'{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}"),
    "headers without an end": b"HTTP/1.1 201 X\r\n" + b"X-A: " + b"a" * 500_000,
    "many headers": b"HTTP/1.1 201 X\r\n" + b"X-A: a\r\n" * 50_000 + b"Content-Length: 2\r\n\r\n{}",
    "a status that is none": b"HTTP/1.1 20 X\r\nContent-Length: 2\r\n\r\n{}",
    "another protocol": b"ICY 201 X\r\nContent-Length: 2\r\n\r\n{}",
    "switching protocols": b"HTTP/1.1 101 X\r\nUpgrade: websocket\r\n\r\n",
    "nothing": b"",
    "only a line break": b"\r\n",
    "a huge body": answer_of("201 X", b'{"filler": "' + b"x" * 20_000_000 + b'"}'),
}
ODDITIES = {**ODD_YET_ACCEPTED, **ODD_YET_REFUSED, **NO_ANSWER}


class TestOddAnswers:
    @in_turn("name", ODDITIES)
    def test_what_is_no_explicit_answer_is_unknown_and_nobody_is_asked_twice(self, name):
        result = "UNKNOWN" if name in NO_ANSWER else "ACCEPTED" if name in ODD_YET_ACCEPTED else "REFUSED"
        with Answering(ODDITIES[name]) as upstream:
            outcome = submit_to(upstream.adapter)
            assert outcome.result == result
            assert upstream.connections == 1
        json.dumps(outcome.evidence)
        assert len(outcome.evidence.get("answer", "")) <= 2000

    @in_turn("name", NO_ANSWER)
    def test_neither_is_it_what_prepare_and_lookup_ask_for(self, name):
        for call in ("prepare", "lookup"):
            with Answering(NO_ANSWER[name]) as upstream, pytest.raises(UpstreamFailed):
                getattr(upstream.adapter, call)(7)

    def test_a_server_that_speaks_no_tls_is_tried_once(self):
        """Not even a connection is tried again: from there to sending again is one setting of a library."""
        with Answering(b"220 hello\r\n") as upstream:
            outcome = submit_to(HttpUpstream(url=upstream.url.replace("http:", "https:"), timeout_ms=2000))
            assert outcome.result is SubmitResult.UNKNOWN
            assert upstream.connections == 1


class TestAnotherSubject:
    @pytest.mark.parametrize("body", [b'{"gid": 8, "name": "n"}', b'{"gid": "8"}', b'{"gid": {}}', b'{"gid": 7.0}'])
    def test_an_answer_about_another_gid_prepares_and_finds_nothing(self, body):
        for call in ("prepare", "lookup"):
            with serving(body) as upstream, pytest.raises(UpstreamFailed, match="different gid"):
                getattr(upstream.adapter, call)(7)

    @pytest.mark.parametrize("body", [b"{}", b'{"gid": null}', b'{"gid": 7}', b'{"gid": "7"}'])
    def test_an_answer_about_this_gid_or_none_is_taken(self, body):
        with serving(body) as upstream:
            assert upstream.adapter.prepare(7).text == body.decode()

    @pytest.mark.parametrize(
        ("named", "another"),
        [(f'"{OPERATION_ID}"', False), (f'"{"b" * 32}"', True), ('"x"', False), ("null", False), ("1", False)],
    )
    def test_a_lookup_reports_which_generation_the_upstream_knows(self, named, another):
        with serving(f'{{"gid": 7, "operation_id": {named}}}'.encode()) as upstream:
            looked_up = upstream.adapter.lookup(7)
        assert looked_up.found
        assert looked_up.is_other_generation(OPERATION_ID) is another
