"""The device's side of a training script: start it, give it rounds, and forward signals to it.

`ScriptProcess` is the device's end of the channel to `comlad_device.script`.
"""
