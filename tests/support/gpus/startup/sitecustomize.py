"""Python imports this module at the start of every process that has its folder on PYTHONPATH."""

from support.gpus import stand_in, usage

stand_in.install()
usage.log_at_exit()
