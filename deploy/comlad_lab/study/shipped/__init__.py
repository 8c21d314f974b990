"""The built-in studies, their claims, and the commands that run them."""
