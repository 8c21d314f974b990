"""Text, tables, figures and progress bars, in the style that all commands share."""
