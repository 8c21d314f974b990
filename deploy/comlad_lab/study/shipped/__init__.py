"""The built-in studies, their claims, and the commands that run them.

`demo.py`, `bandwidth.py` and `reproduce.py` implement the commands of the same names; read
`demo.py` first. The other Python files hold the claims and the theory that `reproduce.py` checks.
"""
