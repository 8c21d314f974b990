"""A module beside the parts."""

SCALE = 2.0
