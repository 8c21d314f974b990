"""Choose the secret rounds and columns in which the server measures each device's influence.

Attackers can avoid the rounds that `evaluation.distances` schedules. Each remaining round is
therefore measured with a probability p, and then counts 1 / p times (Horvitz and Thompson, JASA
1952). The draws are independent, so noticing a measurement tells nothing about the next one.
"""

from hashlib import blake2b

from comlad.rng import RandomStream, server_key
from comlad_server.training.hooks import Entropy

# However sparse its schedule is, a run gets this many draws on average, or one in ten rounds.
_MIN_DRAWS = 20


class InfluenceSampling:
    """Draws at least one in `distances` rounds. Without `entropy`, the seed determines them."""

    def __init__(self, distances: int, rounds: int, seed: int, entropy: Entropy | None) -> None:
        self._interval = min(distances, max(rounds // _MIN_DRAWS, 10))
        secret = seed if entropy is None else entropy(128)
        self._key = server_key(secret, RandomStream.INFLUENCE)

    def weight(self, round: int) -> int:
        """The number of rounds that this round stands for; 0 if it is not drawn."""
        is_drawn = self._draw(round, purpose=b"") % self._interval == 0
        return self._interval if is_drawn else 0

    def column_seed(self, round: int) -> int:
        """The seed that selects the round's measured columns, if the model is too large for all."""
        return self._draw(round, purpose=b"columns")

    def _draw(self, round: int, purpose: bytes) -> int:
        # Creating a numpy generator would slow down the smallest rounds noticeably.
        digest = blake2b(round.to_bytes(8), key=self._key, person=purpose).digest()
        return int.from_bytes(digest)
