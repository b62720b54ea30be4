"""Crash tests kill a sender in mid-message. Like real servers, the fake ones must discard what they had read of it."""

import socket
from urllib.parse import urlsplit

import pytest

from tests.support.mail_server import MailServer
from tests.support.receiver import Receiver

REQUEST = b'POST /notify HTTP/1.1\r\nHost: test\r\nContent-Length: 9\r\n\r\n{"id": 1}'
MAIL = b"EHLO test\r\nDATA\r\nSubject: One\r\n\r\nText\r\n.\r\n"


def send(port, data):
    """Returns when the server has closed the connection, and so has finished with the data."""
    with socket.create_connection(("127.0.0.1", port), timeout=30) as sender:
        sender.sendall(data)
        sender.shutdown(socket.SHUT_WR)
        with sender.makefile("rb") as answers:
            answers.read()


@pytest.mark.parametrize("missing", [1, 9], ids=["part of the body", "the body"])
def test_the_webhook_receiver_discards_an_incomplete_request(missing):
    with Receiver() as webhook:
        webhook.answers = [500]
        send(urlsplit(webhook.url).port, REQUEST[:-missing])
        assert (webhook.got, webhook.answers) == ([], [500])
        send(urlsplit(webhook.url).port, REQUEST)
        assert (webhook.bodies, webhook.answers) == ([{"id": 1}], [])


def test_the_mail_server_discards_an_incomplete_message():
    with MailServer() as server:
        send(server.server_address[1], MAIL.removesuffix(b"Text\r\n.\r\n"))
        assert server.got == []
        send(server.server_address[1], MAIL)
        assert [message["Subject"] for message in server.got] == ["One"]
