"""A robust aggregator for the FedAvg recipes of NVIDIA FLARE.

from comlad.nvflare import RobustAggregator

recipe = FedAvgRecipe(..., aggregator=RobustAggregator("median", f=1), key_metric="")
"""

try:
    from comlad.nvflare._aggregator import RobustAggregator
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] != "nvflare":
        raise
    message = f"{error}: comlad.nvflare requires NVFlare; run pip install nvflare"
    raise ModuleNotFoundError(message, name=error.name) from error

__all__ = ["RobustAggregator"]

# NVFlare writes this name into a job's files, and compares it with a server's class_allow_list.
RobustAggregator.__module__ = __name__
