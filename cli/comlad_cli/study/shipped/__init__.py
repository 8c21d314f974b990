"""The built-in studies of `comlad demo`, `comlad bandwidth` and `comlad reproduce`.

The Python files hold the papers' claims and theory, which `comlad reproduce` checks.
"""
