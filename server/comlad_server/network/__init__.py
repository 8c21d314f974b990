"""Drive a training session over gRPC, with real devices and real time.

`TrainingRun` waits for the devices, starts the `RoundLoop`, and ends the run.
"""
