"""Resources of one operating-system process: memory, threads, signals, logs and connections.

Each module covers one resource and is imported directly. Start with signals.py for how a program
stops, or with memory.py for how it stores large messages.
"""
