"""The `[network]` table of an experiment, and a model of a link's transfer times."""
