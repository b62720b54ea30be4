"""A worker delays its requests while the server fails to process them."""

from orbit_sdk.worker.session.connection import RETRY_SECONDS_MAX, Connection


def test_the_delay_doubles_to_its_limit_and_stays_there_for_thousands_of_errors():
    connection = Connection.opened(now=0.0, capacity=1)
    delays = []

    for _ in range(2000):
        connection.back_off(now=0.0)
        delays.append(connection.retry_at)

    assert delays[:3] == [0.2, 0.4, 0.8]
    assert set(delays[10:]) == {RETRY_SECONDS_MAX}
