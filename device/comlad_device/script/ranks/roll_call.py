"""Find out whether all ranks have reached the same call, before any of them enters a collective.

A collective cannot tell which rank is missing, so the roll call uses PyTorch's key-value store.
That store can outlive the ranks when torchrun restarts them. All keys but one therefore contain a
random token.
"""

import logging
import os
import secrets
import time
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from comlad.arrays.torch_internals import default_group_store, launcher_has_store
from comlad.errors import ComladError, Notice, join_names, log_notice

logger = logging.getLogger("comlad")

_TIMEOUT_S = 300.0
_FIRST_WARNING_S = 15.0
_WARNING_INTERVAL_S = 60.0
_POLL_S = 0.02
_TOKEN_KEY = "comlad/roll-call"


@dataclass(frozen=True)
class RankStore:
    """A key-value store that `size` ranks share, and the index of this rank."""

    store: Any
    rank: int
    size: int


def default_store() -> RankStore:
    """The store of the default process group, or the store that it is going to use.

    Lightning, `Trainer` and accelerate may initialize the process group only after `comlad.join`.
    """
    if dist.is_initialized():
        return RankStore(default_group_store(), dist.get_rank(), dist.get_world_size())

    rank = int(os.environ["RANK"])
    address = os.environ["MASTER_ADDR"]
    port = int(os.environ["MASTER_PORT"])
    try:
        store = dist.TCPStore(
            address,
            port,
            is_master=rank == 0 and not launcher_has_store(),
            timeout=timedelta(seconds=_TIMEOUT_S),
            wait_for_workers=False,
            multi_tenant=True,  # `init_process_group` will use the same port
        )
    except RuntimeError as error:
        problem = f"rank {rank} cannot meet the other ranks at {address}:{port} ({error})"
        fix = "check MASTER_ADDR and MASTER_PORT, and call comlad.join on every rank"
        raise ComladError(f"{problem}; {fix}", code="unavailable") from error
    return RankStore(store, rank, int(os.environ["WORLD_SIZE"]))


def roll_call(ranks: RankStore, function: str) -> RankStore:
    """Wait until all ranks have called `function`, and return a new, empty store for them.

    Raises:
        ComladError: A rank has not arrived in time.
    """
    patience = _Patience(ranks.rank, function)
    try:
        token = _call(ranks, patience) if ranks.rank == 0 else _answer(ranks, patience)
    except RuntimeError as error:  # the process that hosts the store has exited
        problem = f"rank 0 has exited while rank {ranks.rank} was waiting in {function}"
        raise ComladError(f"{problem}; every rank must call it", code="stopped") from error
    return RankStore(dist.PrefixStore(f"comlad/{token}", ranks.store), ranks.rank, ranks.size)


def _call(ranks: RankStore, patience: _Patience) -> str:
    """Publish a token, wait until every other rank has answered it, and admit them."""
    store = ranks.store
    token = secrets.token_hex(8)
    store.set(_TOKEN_KEY, token)
    try:
        while missing := _missing_ranks(ranks, token):
            patience.wait_for(missing)
    finally:
        store.set(_TOKEN_KEY, "")

    for rank in range(1, ranks.size):
        admission_key = store.get(_answer_key(token, rank)).decode()
        store.set(admission_key, token)
    return token


def _answer(ranks: RankStore, patience: _Patience) -> str:
    """Answer the latest token of rank 0, until rank 0 admits this rank."""
    store = ranks.store
    admission_key = f"comlad/admitted/{secrets.token_hex(8)}"
    while not store.check([admission_key]):
        token = store.get(_TOKEN_KEY).decode() if store.check([_TOKEN_KEY]) else ""
        if token:
            store.set(_answer_key(token, ranks.rank), admission_key)
        missing = _missing_ranks(ranks, token) if token else []
        patience.wait_for(missing or [0])
    return str(store.get(admission_key).decode())


def _missing_ranks(ranks: RankStore, token: str) -> list[int]:
    others = range(1, ranks.size)
    return [rank for rank in others if not ranks.store.check([_answer_key(token, rank)])]


def _answer_key(token: str, rank: int) -> str:
    return f"comlad/{token}/present/{rank}"


class _Patience:
    """Paces a rank that waits for other ranks: it sleeps, then warns, and finally gives up."""

    def __init__(self, rank: int, function: str) -> None:
        self._rank = rank
        self._function = function
        self._started = time.monotonic()
        self._warn_after_s = _FIRST_WARNING_S

    def wait_for(self, missing: list[int]) -> None:
        """Pause briefly for the missing ranks; raises ComladError after the timeout.

        Warns:
            waiting-for-ranks: Some ranks have not called a comlad function in which the others are
                waiting.
                Fix: Call that function on every rank.
        """
        waited_s = time.monotonic() - self._started
        problem = (
            f"not all ranks have called {self._function} after {waited_s:.0f} s "
            f"(missing: {join_names(missing)})"
        )
        if waited_s > _TIMEOUT_S:
            fix = "if some ranks take longer to get there, call torch.distributed.barrier() first"
            raise ComladError(f"{problem}; every rank must call it, and {fix}", code="missing")

        if waited_s > self._warn_after_s:
            self._warn_after_s += _WARNING_INTERVAL_S
            notice = Notice(
                "waiting-for-ranks",
                f"comlad: rank {self._rank} is waiting: {problem}; every rank must call it",
            )
            log_notice(logger, notice)
        time.sleep(_POLL_S)
