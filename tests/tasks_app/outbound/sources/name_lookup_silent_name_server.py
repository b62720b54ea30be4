import socket
from tasks_app.outbound import call_once

with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
    silent.bind(("127.0.0.1", 53))
    answer = call_once("POST", "http://upstream.example/submissions", timeout_ms=1500, body_bytes_max=100)
    silent.settimeout(10)
    assert b"upstream" in silent.recv(512), "the name server was not asked"
print(answer.fault, answer.status, answer.elapsed_ms < 5000)
