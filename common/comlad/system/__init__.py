"""The operating system as all programs use it: files, processes, logs, TCP and TLS.

This is the only package of the library that may use a socket, a clock, a thread or a subprocess.
"""
