"""Fonts for the characters of a figure that its own font does not have."""

import re
import warnings
from functools import cache

from matplotlib import font_manager
from matplotlib.figure import Figure
from matplotlib.text import Text

NOT_IN_CMR10 = re.compile(r"[^A-Za-z0-9 \n\"!#%&'()*+,\-./:;=?@\[\]]")
"""Characters that Computer Modern lacks or draws differently, such as ¡ for <."""
_SERIF = "STIXGeneral"
_BUNDLED = ("DejaVu Sans", _SERIF)
_NOT_UNICODE = re.compile(r"cm[a-z]+10|Last ?Resort|STIX(NonUni|Size)|.*Emoji", re.IGNORECASE)
"""Fonts that are useless as fallbacks.

Their glyphs are not the characters that they stand for, or are pictures that Matplotlib
cannot draw.
"""


def add_fallback_fonts(figure: Figure) -> None:
    """Give each text of a figure the fonts that it needs.

    A character that is not in any font is shown by its number, with a warning.
    """
    missing: dict[str, None] = {}
    for text in figure.findobj(Text):
        content = text.get_text()
        families = list(text.get_fontfamily())
        if text.get_parse_math() and content.count("$") > content.count(r"\$"):  # mathematics has its own fonts
            continue
        if families == ["cmr10"] and NOT_IN_CMR10.search(content):
            families = [_SERIF]
        for letter in dict.fromkeys(content):
            if letter.isascii() or any(ord(letter) in _characters(family) for family in families):
                continue
            if (fallback := _find_font_for(letter)) is not None:
                families.append(fallback)
            else:
                missing[letter] = None
                text.set_text(text.get_text().replace(letter, f"[U+{ord(letter):04X}]"))
        text.set_fontfamily(families)
    if missing:
        warnings.warn(
            f"no installed font has the characters {''.join(missing)}, so the figure shows their numbers; install one, "
            "such as Noto Sans CJK, and delete fontlist-*.json in Matplotlib's cache folder",
            stacklevel=3,
        )


def _find_font_for(letter: str) -> str | None:
    """Return a font that has a character.

    Matplotlib's own fonts come first, so that figures look the same on all machines.
    """
    regular = {font.name for font in font_manager.fontManager.ttflist if font.weight == 400}
    installed = sorted(name for name in regular if not _NOT_UNICODE.match(name))
    return next((family for family in (*_BUNDLED, *installed) if ord(letter) in _characters(family)), None)


@cache
def _characters(family: str) -> frozenset[int]:
    """Return the numbers of the characters that a font has."""
    try:
        file = font_manager.findfont(font_manager.FontProperties(family=[family]), fallback_to_default=False)
        return frozenset(font_manager.get_font(file).get_charmap())
    except (OSError, RuntimeError, ValueError):  # it has been removed, or is damaged
        return frozenset()
