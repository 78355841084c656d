from wharf._transport.backoff import LARGE_FLEET, MAX_SPREAD, spread


def test_only_a_large_fleet_spreads_its_reconnects_and_within_the_grace_period():
    def longest(workers, session_grace):
        return max(spread(workers, session_grace) for _ in range(200))

    assert longest(LARGE_FLEET, 5) == 0
    assert MAX_SPREAD / 2 < longest(50_000, 60) <= MAX_SPREAD
    assert 0 < longest(50_000, 1) <= 0.6
