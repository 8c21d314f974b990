"""The comlad command, the Python API, studies and reports."""
