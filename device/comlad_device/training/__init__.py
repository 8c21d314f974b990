"""When and how fast a device process trains.

The arithmetic of an update is in `comlad.rounds`.
"""
