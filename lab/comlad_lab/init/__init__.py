"""`comlad init`: write a short, commented experiment that runs at once."""

from comlad_lab.init._command import init_experiment

__all__ = ["init_experiment"]
