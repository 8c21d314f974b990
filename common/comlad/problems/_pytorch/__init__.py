"""The objectives of neural networks: the only modules of `problems` that import PyTorch.

A problem imports all but `settings.py` on first use, so that other runs start quickly and without PyTorch.
Start with `objective.py`, which computes gradients on the module replicas of `network.py`.
"""
