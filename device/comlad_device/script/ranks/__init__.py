"""Scripts that run as several `torch.distributed` ranks, such as a torchrun job.

Every rank runs the same `Run`, and rank 0 holds the channel to the device. This package imports
PyTorch, so it is loaded only in a script that has done so already.
"""
