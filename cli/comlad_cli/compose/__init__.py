"""`cluster`, the program of the containers in a Compose cluster (docs/guides/docker-compose.md).

`plan.py` combines the experiment file with the user's variables, and is the only module that
changes a setting. The service `setup` saves the result, and all other containers read that copy.
`make cluster-demo` runs the same check first, to generate a matching Compose file.
"""
