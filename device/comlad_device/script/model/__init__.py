"""A user's model: find its tensors, and copy them to and from the flat vectors of a run."""
