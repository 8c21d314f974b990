"""When and how fast a device process trains, and the local data that it trains on.

The arithmetic of an update is in `comlad.rounds`. Each module here is imported directly.
"""
