"""The subcommands of `comlad`.

Read `registry.py` first: it lists every subcommand with its options, and names the function that
runs it. A short command has a module here, and a larger one has its own package.
"""

from comlad_lab.commands._mlflow_names import MlflowNames

__all__ = ["MlflowNames"]
