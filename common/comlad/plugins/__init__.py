"""Plug-ins: find a component by its `kind`, load it from a user's file, and copy it."""
