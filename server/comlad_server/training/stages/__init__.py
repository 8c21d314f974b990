"""The stages of a round that run on the server. A `Method` adds them to the devices' stages.

    aggregator → server optimizer → downlink

A stage applies a component of `comlad.algorithms` in the way that needs the least time and memory.
A round calls the stages and never asks which implementation it has. To add one, write a class in
the stage's module and select it there, for example in `round_aggregator`.
"""
