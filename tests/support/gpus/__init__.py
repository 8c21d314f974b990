"""Support for the tests in tests/integration/gpu, which run on real GPUs or on a stand-in.

    machine    starts commands and functions in processes that see the GPUs
    copies     counts the bytes that are copied to and from a GPU
    servers    serves a run that a function can join
    stand_in   imitates CUDA or MPS on the CPU

This command runs any program in the same way, here with four GPUs:

    PYTHONPATH=tests python -m support.gpus cuda:4 comlad run experiment.toml
"""
