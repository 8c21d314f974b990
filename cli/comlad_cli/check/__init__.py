"""`comlad check`: find the mistakes in a training script before it joins a real run.

The command takes the place of the server and of the device, and talks to the script over the local
channel.
"""
