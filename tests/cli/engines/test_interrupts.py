import asyncio
import signal

import pytest

from comlad_cli.engines.interrupts import defer_interrupts, run_until_signal

SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP")]


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_interrupts_at_the_next_check(number: signal.Signals) -> None:
    with defer_interrupts() as check:
        check()
        signal.raise_signal(number)
        with pytest.raises(KeyboardInterrupt):
            check()


def test_a_second_signal_interrupts_at_once() -> None:
    with defer_interrupts():
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)


def test_later_signals_are_ignored() -> None:
    with defer_interrupts() as check:
        signal.raise_signal(signal.SIGTERM)
        with pytest.raises(KeyboardInterrupt):
            check()

        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGINT)


def test_restores_the_signal_handlers() -> None:
    before = [signal.getsignal(number) for number in SIGNALS]

    with defer_interrupts():
        pass

    assert [signal.getsignal(number) for number in SIGNALS] == before


@pytest.mark.parametrize("number", SIGNALS)
def test_the_first_signal_cancels_a_coroutine_and_a_second_ctrl_c_its_end(
    number: signal.Signals,
) -> None:
    cleaned_up = False

    async def work() -> None:
        nonlocal cleaned_up
        signal.raise_signal(number)
        try:
            await asyncio.sleep(60)
        finally:
            signal.raise_signal(number)
            await asyncio.sleep(60 if number == signal.SIGINT else 0.01)
            cleaned_up = True

    with pytest.raises(KeyboardInterrupt):
        run_until_signal(work())

    assert cleaned_up == (number != signal.SIGINT)
