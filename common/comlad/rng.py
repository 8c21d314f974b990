"""Keyed random generators: every draw is a function of the seed, the purpose and the round.

No generator is kept between calls, so draws do not depend on the order in which devices reply,
restart or are simulated. Never renumber a stream or purpose: a seed must always give the same run.

All generators use Philox4x64-10 (Salmon et al., SC 2011), whose output is a function of a 16-byte
key and a counter of four 64-bit words. A device's generators share one key, and differ in the two
highest words of the counter, which hold the purpose and the round.
"""

from collections.abc import Callable
from enum import IntEnum
from functools import lru_cache

import numpy as np
from numpy.random import Generator, Philox, SeedSequence
from numpy.random.bit_generator import ISeedSequence
from numpy.typing import NDArray


class RandomStream(IntEnum):
    """The server's random streams, which are derived from the run's seed."""

    DATA = 0
    BYZANTINE = 1
    PLAN = 2
    AGGREGATION = 3
    DEVICE = 4
    DECODING = 5
    INITIAL = 6  # the initial model
    EVALUATION = 7  # the samples on which the model is evaluated
    PARTICIPANTS = 8  # the devices that participate in a round
    COPIES = 9  # the honest samples that Byzantine devices also receive
    AUDIT = 10  # the replies to audit, in single-process runs only
    ROUNDING_PROBES = 11  # the model perturbations with which an audit measures rounding errors
    ROUND_ROBIN = 12  # the first coordinates of a round-robin mask
    DOWNLINK = 13  # the stochastic rounding of the model update
    SPEEDS = 14  # the devices' simulated speeds, for `network.compute_spread`
    JITTER = 15  # the variation of simulated compute times, for `network.compute_jitter`
    TRACE_POSITIONS = 16  # the positions at which the devices start to replay a link trace


class Purpose(IntEnum):
    """A device's random streams, which are derived from its own key."""

    COMPRESSION = 0
    ATTACK = 1
    SAMPLING = 2
    GUESS = 3  # the permutation that an attacker guesses if it receives only its own subsets
    HELD_OUT = 4  # the local samples that are held out for evaluation
    PRIVACY = 5  # the noise of [privacy], in simulated runs only
    SCHEDULE = 6  # whether a Byzantine device attacks in a round


def server_generator(seed: int, stream: RandomStream, round: int = 0) -> Generator:
    """The server's generator for one stream and round. Equal arguments give equal draws."""
    return Generator(Philox(SeedSequence(seed, spawn_key=(stream, round))))


def server_key(seed: int, stream: RandomStream, round: int = 0) -> bytes:
    """Derive a 16-byte key that lets a peer reproduce one generator without knowing the seed.

    `keyed_generator(server_key(…))` gives the same draws as `server_generator(…)`.
    """
    words = SeedSequence(seed, spawn_key=(stream, round)).generate_state(2, np.uint64)
    return words.astype("<u8").tobytes()


def keyed_generator(key: bytes) -> Generator:
    """A Philox4x64-10 generator with a 16-byte key."""
    return Generator(Philox(_cached_key(key)))  # type: ignore[arg-type]  # numpy's stubs


def device_key(seed: int, device: int) -> bytes:
    """Derive a device's secret 16-byte key.

    A device gets this key instead of the seed, which would reveal the draws of all other devices.
    """
    return server_key(seed, RandomStream.DEVICE, device)


def device_generator(key: bytes, purpose: Purpose, round: int) -> Generator:
    """A device's generator for one purpose and round; `key` is its `device_key`."""
    counter = np.array([0, 0, purpose, round], np.uint64)
    return Generator(Philox(_cached_key(key), counter=counter))  # type: ignore[arg-type]  # numpy's stubs


def reset_generator(generator: Generator, key: bytes, purpose: Purpose, round: int) -> Generator:
    """Reset `generator` in place to `device_generator(key, purpose, round)`, and return it.

    This is faster than creating a new generator. `generator` must be a Philox generator.
    """
    return generator_resetter(generator, purpose, round)(key)


def generator_resetter(
    generator: Generator, purpose: Purpose, round: int
) -> Callable[[bytes], Generator]:
    """Return a function that resets `generator` to the `device_generator` of a key.

    It is faster than `reset_generator` for the many devices of one round. Every call returns the
    same object, so finish the draws of one device before the next call.
    """
    bit_generator = generator.bit_generator
    counter_and_key = {"counter": (0, 0, int(purpose), round)}
    state = {
        "bit_generator": "Philox",
        "state": counter_and_key,
        # Mark the buffers as used up, so that no numbers of the previous key remain.
        "buffer": (0, 0, 0, 0),
        "buffer_pos": 4,
        "has_uint32": 0,
        "uinteger": 0,
    }

    def reset(key: bytes) -> Generator:
        counter_and_key["key"] = _cached_key(key).numbers
        bit_generator.state = state
        return generator

    return reset


def keyed_numbers(key: bytes, count: int) -> NDArray[np.uint64]:
    """The first `count` 64-bit numbers of Philox4x64-10 with a key of 16 bytes and counter 1."""
    return Philox(_Key(key)).random_raw(count)  # type: ignore[arg-type]  # numpy's stubs


class _Key(ISeedSequence):
    """A seed sequence that gives Philox a fixed key.

    Passing `Philox(key=…)` instead would needlessly read entropy from the operating system.
    """

    def __init__(self, key: bytes) -> None:
        self.words = np.frombuffer(key, "<u8")
        self.numbers = tuple(self.words.tolist())

    def generate_state(self, n_words: int, dtype: object = np.uint32) -> NDArray[np.uint64]:
        return self.words


_cached_key = lru_cache(maxsize=1024)(_Key)  # a device draws with the same key in every round
