"""Advice for the user: warnings about settings and devices, and the grade of the trained model.

Advice reads a run, and never changes it. The model, the bytes and the exit status do not depend on
this package, and only the programs import it.
"""
