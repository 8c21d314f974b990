"""Large vectors and named tensors: their layout, their memory and their files.

Each module is imported directly. Start with `tensors.py` for the layout of a user's model, or with
`blocks.py` and `lazy.py` for how a long vector is processed without a second copy.
`named_tensors.py` is the description of a flat vector that components read.
`torch_internals.py` is the only module that may use private names of PyTorch.
"""
