"""A Flower strategy that replaces `FedAvg` with one of comlad's robust aggregators.

from comlad.flower import RobustStrategy

strategy = RobustStrategy(aggregator="krum", f=2)
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from comlad.flower._strategy import RobustStrategy

__all__ = ["RobustStrategy"]


def __getattr__(name: str) -> Any:
    """Import the strategy, and with it Flower, on first use."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from comlad.flower._strategy import RobustStrategy
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] != "flwr":
            raise
        message = f"{error}: comlad.flower requires Flower; run pip install flwr"
        raise ModuleNotFoundError(message, name=error.name) from error
    return RobustStrategy
