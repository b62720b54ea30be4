"""HTTP requests, responses and client addresses, without sockets."""
