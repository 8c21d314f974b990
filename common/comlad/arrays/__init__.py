"""Large vectors and named tensors: their layout, their memory and their files.

`torch_internals.py` is the only module that may use private names of PyTorch.
"""
