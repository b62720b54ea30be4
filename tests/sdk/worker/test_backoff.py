"""Coming back: later and later, never much later, and never all together."""

from hypothesis import given
from hypothesis import strategies as st

from orbit_sdk.client.repeating import jittered


@given(failures=st.integers(1, 10_000))
def test_a_delay_lies_in_the_upper_half_of_a_doubling_ceiling(failures: int) -> None:
    ceiling = min(30.0, 0.5 * 2.0 ** min(failures - 1, 32))

    assert ceiling / 2 <= jittered(failures, first=0.5, longest=30.0) <= ceiling


@given(failures=st.integers(1, 20))
def test_clients_that_failed_together_do_not_come_back_together(failures: int) -> None:
    delays = [jittered(failures, first=0.5, longest=30.0) for _ in range(50)]

    assert len(set(delays)) > 25
