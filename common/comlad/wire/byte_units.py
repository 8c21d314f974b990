"""Format byte counts for people."""

BYTE_UNITS = {"B": 1, "kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}


def readable_bytes(count: float) -> str:
    """Format a byte count with a decimal unit and three digits, such as "1.32 MB"."""
    # A value of 999.5 or more would round to 1000, so it takes the next unit.
    fitting_units = (unit for unit, size in BYTE_UNITS.items() if count < 999.5 * size)
    unit = next(fitting_units, "TB")
    if unit == "B":
        return f"{count:.0f} B"
    if count >= 999.5 * BYTE_UNITS[unit]:  # there is no larger unit
        return f"{count / BYTE_UNITS[unit]:,.0f} {unit}"
    # "#" keeps trailing zeros, as in "1.30". It also leaves a trailing point, as in "132.".
    number = f"{count / BYTE_UNITS[unit]:#.3g}".removesuffix(".")
    return f"{number} {unit}"
