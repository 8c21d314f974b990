"""The operating system as all programs use it: paths, files, processes, logs, TCP and TLS.

This is the only package of the library that may use a socket, a clock, a thread or a subprocess.
Each module covers one resource and is imported directly. Start with `signals.py`, which determines
how a program stops.
"""
