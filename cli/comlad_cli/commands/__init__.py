"""The short subcommands of `comlad`, one module each. A larger one has its own package.

`comlad_cli.subcommands` declares all of them, with their options.
"""
