from wharf._connection.credit import Credit


def steps(credit, seconds, packages):
    values = []
    for _ in range(packages):
        credit.record(seconds)
        if credit.adjust():
            values.append(credit.value)
    return values


def test_credit_grows_fourfold_up_to_the_limit():
    assert steps(Credit(1, None), 1e-5, 100) == [8, 32, 128, 512, 1000]


def test_credit_is_steady_for_a_steady_handler():
    assert steps(Credit(4, None), 0.01, 1000) in ([20, 43], [20, 44])
    assert steps(Credit(4, None), 1, 1000) == []


def test_one_pause_keeps_the_credit_and_a_stall_drops_it():
    credit = Credit(1, None)
    steps(credit, 1e-5, 20_000)
    assert steps(credit, 0.05, 1) == []
    credit.stalled(0.3)
    assert credit.adjust() and credit.value == 2


def test_a_fixed_credit_never_changes():
    assert steps(Credit(1, 64), 1, 10) == []


def test_the_credit_recovers_after_a_very_slow_package():
    credit = Credit(1, None)
    credit.stalled(3600)
    credit.record(3600)
    for _ in range(2000):
        credit.record(0.0001)
        credit.adjust()
    assert credit.value > 100


def test_the_credit_covers_the_round_trip_of_many_slow_handlers():
    credit = Credit(100, None)
    credit.record(1)
    assert credit.adjust(round_trip=0.16) and credit.value >= 116


def test_a_stall_does_not_raise_the_credit():
    credit = Credit(1, None)
    credit.stalled(0.3)
    assert not credit.adjust(round_trip=1)
