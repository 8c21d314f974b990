"""A device process's connection to the server."""
