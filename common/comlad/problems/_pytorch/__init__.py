"""The objectives of neural networks: the only modules of `problems` that import PyTorch.

A problem imports them on first use, so that other runs start quickly and without PyTorch.
"""
