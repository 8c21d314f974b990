"""The stages of a round that run on a device. A `DeviceMethod` holds one of each.

    downlink → start → local update → estimator → compressor

A round calls the stages and never asks which implementation it has. To add one, write a class in
the stage's module and select it in `device_method`. New settings go into the stage's table, and
into `comlad.wire.welcome.Welcome`. The remaining stages are in `comlad_server.training.stages`.
"""
