"""Scripts that run as several `torch.distributed` ranks, such as a torchrun job.

Every rank runs the same `Run`, and rank 0 holds the channel to the device. Read `_communicator.py`
first. This package imports PyTorch, so it is loaded only in a script that has done so already.
"""

from comlad_device.script.ranks._joining import join_ranks
from comlad_device.script.ranks._roll_call import default_store, roll_call

__all__ = ["default_store", "join_ranks", "roll_call"]
