"""`comlad bandwidth`: estimate the traffic of a model, or measure that of experiments."""
