"""`comlad init`: write a short, commented experiment that runs at once."""
