"""Make untrusted text safe for terminals and logs."""


def printable(text: str, max_length: int = 200) -> str:
    """Sanitize untrusted text: truncate it and replace control characters.

    Control characters include line breaks, terminal escapes and overrides of the text direction.
    """
    if len(text) > max_length:
        text = f"{text[: max_length - 1]}…"
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "�" for character in text)
