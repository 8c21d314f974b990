"""The timers that take the current time as an argument."""

from comlad_server.connections._timers import ExponentialBackoff, ProgressTimer


class TestProgressTimer:
    def test_is_postponed_in_proportion_to_the_bytes(self) -> None:
        timer = ProgressTimer(now=5.0, silence_s=60.0, min_rate=100.0)
        assert timer.expires_at == 65

        timer.advance(300, now=20.0)

        # At 100 bytes per second, 300 bytes add 3 s.
        assert timer.expires_at == 68

    def test_saves_up_no_time(self) -> None:
        timer = ProgressTimer(now=0.0, silence_s=60.0, min_rate=100.0)

        timer.advance(10**9, now=20.0)

        # The timer never expires more than 60 s from now.
        assert timer.expires_at == 80

    def test_is_not_revived_by_late_bytes(self) -> None:
        timer = ProgressTimer(now=0.0, silence_s=60.0, min_rate=100.0)

        timer.advance(500, now=100.0)

        # 500 bytes add 5 s to the old expiry at 60 s.
        assert timer.expires_at == 65


class TestExponentialBackoff:
    def test_doubles_each_suspension_up_to_the_longest(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        now = 0.0
        lengths = []

        for _ in range(6):
            backoff.suspend(["a"], now)
            lengths.append(backoff.remaining(["a"], now))
            now += lengths[-1]

        assert lengths == [1, 2, 4, 8, 10, 10]

    def test_suspends_each_key_by_its_own_history(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        backoff.suspend(["a", "b"], 0.0)
        backoff.suspend(["b"], 2.0)

        assert backoff.remaining(["a"], 2.5) == backoff.remaining(["c"], 2.5) == 0
        assert backoff.remaining(["a", "b", "c"], 2.5) == 1.5

    def test_does_not_prolong_a_suspension(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        backoff.suspend(["a"], 0.0)
        backoff.suspend(["a"], 0.5)

        assert backoff.remaining(["a"], 0.75) == 0.25

    def test_starts_anew_after_the_longest_time_without_a_suspension(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        for now in (0.0, 1.0):
            backoff.suspend(["a"], now)
        backoff.suspend(["a"], 3.0 + 10.0)

        assert backoff.remaining(["a"], 13.0) == 1

    def test_frees_the_memory_of_old_suspensions(self) -> None:
        backoff = ExponentialBackoff[object](1.0, 10.0)
        for now in range(1000):
            backoff.suspend([now], now)

        assert len(backoff.pauses) <= 22  # they are dropped once per longest suspension

    def test_frees_that_memory_once_per_longest_suspension(self) -> None:
        backoff = ExponentialBackoff[str](1.0, 10.0)
        remembered = []
        for key, now in (("a", 0.0), ("b", 10.0), ("c", 19.0), ("d", 21.0)):
            backoff.suspend([key], now)
            remembered.append("".join(backoff.pauses))

        assert remembered == ["a", "ab", "abc", "cd"]
