"""The algorithms, with one package for each family of components.

    coding       assigns data subsets to devices, and encodes their gradients
    estimators   momentum, variance reduction and error feedback on a device
    compression  sparsifiers and quantizers, and the bytes of their payloads
    attacks      the behavior of Byzantine devices
    aggregation  robust rules that combine the devices' vectors
    optimizers   the server's step, and the local steps of a device

Each package defines a protocol, and a registry that maps the `kind` of a TOML table to a class.

`com_lad.py` and `byz_dm21.py` are plain reference implementations, each of which shows a whole
round of one paper on one page. They share no code with the packages, and no run uses them. Tests
check that both engines compute the same models as they do.
"""
