"""Set up a run: load an experiment's data, check it, and build the stages of its rounds."""
