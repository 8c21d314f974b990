"""Convert a user's label, which may contain $math$ and any character, for LaTeX and for figures.

As in Pandoc's Markdown, math starts with a $ before a non-space, and ends with a $ after a
non-space and not before a digit. So "$5 or $6" has no math. Math that is malformed, or that needs a
LaTeX package, is shown as its source text.
"""

import re
import unicodedata
from functools import lru_cache
from textwrap import fill

from matplotlib.mathtext import MathTextParser

_MATH = re.compile(r"(?<!\\)(\$(?=\S)[^$\n]{1,200}(?<=[^\s\\])\$)(?!\d)")
_COMMAND = re.compile(r"\\([a-zA-Z]+|.)")
# Unlike matplotlib, LaTeX needs braces around a command in a subscript, as in x_{\max}.
_COMMAND_IN_SCRIPT = re.compile(r"([_^])\s*(\\[a-zA-Z]+(?:\{[^{}]*\})*)")
# While a text is wrapped, a formula is replaced by padding of its width, and by an end marker.
_PADDING = "\0"
_FORMULA_END = "\1"


# Maps characters to the commands that LaTeX has for them in math mode, without any package.
_SYMBOLS = {
    "α": "alpha", "β": "beta", "γ": "gamma", "δ": "delta", "ε": "epsilon", "ζ": "zeta",
    "η": "eta", "θ": "theta", "\u03b9": "iota", "κ": "kappa", "λ": "lambda", "μ": "mu",
    "ν": "nu", "ξ": "xi", "π": "pi", "ρ": "rho", "σ": "sigma", "τ": "tau",
    "\u03c5": "upsilon", "φ": "phi", "χ": "chi", "ψ": "psi", "ω": "omega", "Γ": "Gamma",
    "Δ": "Delta", "Θ": "Theta", "Λ": "Lambda", "Ξ": "Xi", "Π": "Pi", "Σ": "Sigma",
    "\u03a5": "Upsilon", "Φ": "Phi", "Ψ": "Psi", "Ω": "Omega",
    "µ": "mu", "ϵ": "epsilon", "ϕ": "phi", "ℓ": "ell", "∞": "infty", "∇": "nabla", "∂": "partial",
    "±": "pm", "∓": "mp", "×": "times", "÷": "div", "·": "cdot", "⋅": "cdot", "∘": "circ",
    "•": "bullet", "⊕": "oplus", "⊗": "otimes", "∩": "cap", "\u222a": "cup", "∑": "sum",
    "≤": "leq", "≥": "geq", "≠": "neq", "≈": "approx", "\u223c": "sim", "≡": "equiv",
    "∝": "propto", "≪": "ll", "≫": "gg", "∈": "in", "⊂": "subset", "→": "rightarrow",
    "←": "leftarrow",
    "↑": "uparrow", "↓": "downarrow", "↔": "leftrightarrow", "⇒": "Rightarrow", "…": "ldots",
    "⌊": "lfloor", "⌋": "rfloor", "⌈": "lceil", "⌉": "rceil", "⟨": "langle", "⟩": "rangle",
}  # fmt: skip
_KNOWN_COMMANDS = {
    *_SYMBOLS.values(), *"%{}|,;:! ", "quad", "left", "right", "frac", "sqrt",
    "varepsilon", "varphi", "vartheta", "varrho", "ne", "to", "ast", "star", "dagger", "ddagger",
    "prime", "top", "perp", "mid", "cdots", "dots", "prod", "int", "subseteq", "wedge", "vee",
    "hat", "bar", "tilde", "vec", "dot", "widehat", "widetilde", "overline",
    "text", "mathrm", "mathbf", "mathit", "mathsf", "mathtt", "mathcal",
    "min", "max", "log", "ln", "exp", "sin", "cos", "tanh", "arg", "inf", "sup", "lim", "dim",
}  # fmt: skip

# The commands for combining accents, which Unicode's decomposition separates from their letters.
_ACCENTS = {
    "\u0300": "`", "\u0301": "'", "\u0302": "^", "\u0303": "~", "\u0304": "=", "\u0306": "u",
    "\u0307": ".", "\u0308": '"', "\u030a": "r", "\u030b": "H", "\u030c": "v", "\u0327": "c",
}  # fmt: skip
_TEXT_COMMANDS = (
    {character: f"\\{character}" for character in "%&#_${}"}
    | {character: f"$\\{command}$" for character, command in _SYMBOLS.items()}
    | {character: f"${character}$" for character in "<>|"}
    | {character: f"$^{digit}$" for digit, character in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}
    | {character: f"$_{digit}$" for digit, character in enumerate("₀₁₂₃₄₅₆₇₈₉")}
    | {"\\": r"$\backslash$", "^": r"\^{}", "~": r"\textasciitilde{}", "−": "$-$", "⁻": "$^-$"}
    | {"†": r"$^\dagger$", "‡": r"$^\ddagger$", "§": r"$^\S$", "¶": r"$^\P$", "‖": r"$\|$"}
    | {"–": "--", "—": "---", "\u2018": "`", "\u2019": "'", "“": "``", "”": "''"}
    | {"ß": r"\ss{}", "ø": r"\o{}", "Ø": r"\O{}", "æ": r"\ae{}", "ł": r"\l{}", "Ł": r"\L{}"}
    | {"°": r"$^\circ$"}
)


def latex_text(label: str) -> str:
    """Convert a label to ASCII text that pdflatex compiles without any package.

    A character that LaTeX lacks is replaced by its code point, such as "[U+4E2D]".
    """
    parts = []
    for text, is_math in _split(unicodedata.normalize("NFC", label)):
        if is_math:
            parts.append(text.replace(r"\text{", r"\textrm{"))
        else:
            parts += map(_latex_character, text)
    return "".join(parts)


def figure_text(label: str, width: int | None = None) -> str:
    """Convert a label for matplotlib, and wrap it to `width` characters, but never within math."""
    formulas = []
    plain = ""
    for text, is_math in _split(label.replace(_PADDING, "").replace(_FORMULA_END, "")):
        if is_math:
            formulas.append(text)
            plain += _PADDING * (visible_length(text) - 1) + _FORMULA_END
        else:
            plain += text

    if width is not None:
        lines = [
            fill(line, width, break_on_hyphens=False, break_long_words=False)
            for line in plain.splitlines()
        ]
        plain = "\n".join(lines)

    escaped = plain.replace("$", r"\$")
    placeholder = f"{_PADDING}*{_FORMULA_END}"
    remaining_formulas = iter(formulas)
    return re.sub(placeholder, lambda _: next(remaining_formulas), escaped)


def visible_length(text: str) -> int:
    """Estimate the number of characters in the longest line of a text, once its math is typeset."""
    typeset = re.sub(r"[${}^_]", "", _COMMAND.sub("x", text))
    return max(map(len, typeset.splitlines()), default=0)


def _split(label: str) -> list[tuple[str, bool]]:
    """Split a label into its parts, and say for each whether it is valid math."""
    parts = []
    for index, text in enumerate(_MATH.split(label)):
        is_match = index % 2 == 1  # `split` alternates between plain text and matches
        formula = _checked_formula(text) if is_match else None
        parts.append((text, False) if formula is None else (formula, True))
    return parts


@lru_cache(maxsize=256)
def _checked_formula(source: str) -> str | None:
    """Rewrite "$…$" so that both LaTeX and matplotlib accept it; None if either would not."""
    symbols = {character: f"{{\\{command}}}" for character, command in _SYMBOLS.items()}
    formula = source.translate(str.maketrans(symbols | {"−": "-"}))
    formula = re.sub(r"(?<!\\)%", r"\\%", formula)
    formula = _COMMAND_IN_SCRIPT.sub(r"\1{\2}", formula)
    # Older versions of matplotlib lack these abbreviations.
    formula = re.sub(r"\\(le|ge)(?![a-zA-Z])", r"\\\1q", formula)

    has_reserved = "#" in formula or "&" in formula
    has_plain_characters = formula.isascii() and formula.isprintable() and not has_reserved
    has_known_commands = _KNOWN_COMMANDS.issuperset(_COMMAND.findall(formula))
    has_math_in_text = re.search(r"\\text(?!\{[^\\^_{}]*\})", formula) is not None
    has_double_prime = re.search(r"\^(\{[^{}]*\}|[^{])'", formula) is not None
    if not (has_plain_characters and has_known_commands) or has_math_in_text or has_double_prime:
        return None
    try:
        MathTextParser("path").parse(formula)
    except ValueError, RecursionError:
        return None
    return formula


def _latex_character(character: str) -> str:
    if character in _TEXT_COMMANDS:
        return _TEXT_COMMANDS[character]
    if character.isspace():
        return " "
    if character.isascii() and character.isprintable():
        return character

    letter, *marks = list(unicodedata.normalize("NFD", character))
    if letter.isascii() and len(marks) == 1 and marks[0] in _ACCENTS:
        return f"\\{_ACCENTS[marks[0]]}{{{letter}}}"
    return f"[U+{ord(character):04X}]"
