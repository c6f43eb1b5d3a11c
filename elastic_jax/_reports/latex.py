"""Escape text for LaTeX, with pylatexenc and some rules for what it would get wrong in a table."""

import re
import unicodedata
import warnings
from collections.abc import Callable

from pylatexenc.latexencode import RULE_REGEX, UnicodeToLatexConversionRule, UnicodeToLatexEncoder

from elastic_jax._io import texts

_FALLBACK_MACRO = r"""\providecommand{\unicodeletter}[2]{% the character U+#1, #2 in UTF-8; its number if it is missing
  \ifdefined\Umathchar \iffontchar\font"#1 \symbol{"#1}\else[U+#1]\fi
  \else\ifcsname u8:\pdfunescapehex{#2}\endcsname \csname u8:\pdfunescapehex{#2}\endcsname\else[U+#1]\fi\fi}%
"""
"""A macro that shows a character if the TeX engine has it.

XeLaTeX and LuaLaTeX have a character if their font has it. pdfLaTeX has it if a package
has declared it.
"""
_ACCENTS = {"\u0302": "^", "\u0303": "~", "\u0304": "=", "\u0307": "."}
"""{combining accent: its command}, for symbols such as x̄ and ḡ."""
_SCRIPTS = {"<super>": "\\textsuperscript", "<sub>": "\\textsubscript"}


def _unknown(text: str) -> str:
    """Return the code of a character that pylatexenc lacks, or of a letter with a combining accent."""
    base, *accents = list(unicodedata.normalize("NFKD", text))
    if script := _SCRIPTS.get(unicodedata.decomposition(text[0]).partition(" ")[0]):
        return f"{script}{{{escape(unicodedata.normalize('NFKC', text))}}}"
    if base.isascii() and base.isalpha() and len(accents) == 1 and accents[0] in _ACCENTS:
        return f"\\{_ACCENTS[accents[0]]}{{{base}}}"
    return f"\\unicodeletter{{{ord(text):04X}}}{{{text.encode().hex().upper()}}}"


_RULES: dict[str, str | Callable[[re.Match[str]], str]] = {
    # the \\ or the rule before a cell would take these for its argument
    r"^[\[*]": r"{\g<0>}",
    # TeX would show other characters, such as a dash for --
    r"([-,])(?=\1)": r"\1{}",
    r"\|": r"\\textbar{}",
    "`": r"\\textasciigrave{}",
    # tables write these for missing and for rough numbers, and join the second to the formula after it
    "–": "--",
    "≈": r"$\\approx$",
    # pylatexenc's commands for these, and for Cyrillic, are errors in LaTeX's default font encoding
    "[«»‹›„‚ÐÞðþĄąĐđĘęĮįŊŋŲųǪǫ˛]": r"{\\fontencoding{T1}\\selectfont \g<0>}",
    "[\u0400-\u04ff]": lambda match: _unknown(match[0]),
    f"[A-Za-z][{''.join(_ACCENTS)}]": lambda match: _unknown(match[0]),
}
"""{pattern: replacement}, which take precedence over the rules of pylatexenc."""
_ENCODER = UnicodeToLatexEncoder(
    conversion_rules=[
        UnicodeToLatexConversionRule(RULE_REGEX, [(re.compile(pattern), code) for pattern, code in _RULES.items()]),
        "defaults",
    ],
    unknown_char_policy=_unknown,
    unknown_char_warning=False,
)


def escape(text: str) -> str:
    """Return the LaTeX code that shows `text` in one line.

    Pass the finished code through `with_definitions`.
    """
    return _ENCODER.unicode_to_latex(texts.visible(" ".join(text.split())))


def with_definitions(code: str) -> str:
    """Return `code`, preceded by the definitions that it needs.

    Warn about characters that the standard fonts may not have.
    """
    numbers = dict.fromkeys(re.findall(r"\\unicodeletter\{(\w+)\}", code))
    if not numbers:
        return code
    warnings.warn(
        f"the table has the characters {''.join(chr(int(number, 16)) for number in numbers)}; LaTeX shows those that "
        f"are not in its fonts by their numbers, such as [U+{next(iter(numbers))}]. Use other labels, or a font "
        "that has them",
        stacklevel=3,
    )
    return _FALLBACK_MACRO + code
