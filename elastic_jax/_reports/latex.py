"""Text for LaTeX that compiles with pdfLaTeX without packages, and shows every character."""

import itertools
import re
import unicodedata
import warnings

from elastic_jax._io import texts

_SYMBOLS = (
    "≤leq ≥geq ≠neq ≈approx ≃simeq ≅cong ≡equiv ∼sim ∝propto ≪ll ≫gg ±pm ∓mp ×times ÷div ·cdot ⋅cdot ∘circ ∗ast ⋆star "
    "★star ⊕oplus ⊗otimes ⊙odot ∞infty ∇nabla ∂partial √surd ∑Sigma ∏Pi ∆Delta ∫int ∈in ∉notin ⊂subset ⊆subseteq "
    "∪cup ∩cap ∅emptyset ∀forall ∃exists ∧wedge ∨vee ⊤top ⊥bot ‖| ⟨langle ⟩rangle ⌊lfloor ⌋rfloor ⌈lceil ⌉rceil →to "
    "←leftarrow ↔leftrightarrow ↑uparrow ↓downarrow ⇒Rightarrow ⇐Leftarrow ⇔Leftrightarrow ↦mapsto ℓell µmu "
    "ςvarsigma ϵepsilon ϑvartheta ϕphi ✓surd ✔surd ✗times ✘times"
)
"""Symbols of LaTeX's mathematics, each followed by its name."""
_GREEK = (
    "alpha beta gamma delta epsilon zeta eta theta iota kappa lamda mu nu xi pi rho sigma tau upsilon phi chi psi omega"
)
_GREEK_CAPITALS = "Gamma Delta Theta Lamda Xi Pi Sigma Upsilon Phi Psi Omega"
_CODES = {
    **{letter: letter for letter in map(chr, range(0x20, 0x180)) if letter.isprintable() and letter not in "ĦħĸĿŀŉŦŧſ"},
    **{letter: letter for letter in "—‘’“”…•†‡‰€™"},
    **{letter: f"{{\\fontencoding{{T1}}\\selectfont {letter}}}" for letter in "«»‹›„‚ÐÞðþĄąĐđĘęĮįŊŋŲųǪǫ˛"},
    **{letter: f"\\{letter}" for letter in "#$%&_{}"},
    "\\": "\\textbackslash{}",
    "~": "\\textasciitilde{}",
    "^": "\\textasciicircum{}",
    "`": "\\textasciigrave{}",
    "<": "\\textless{}",
    ">": "\\textgreater{}",
    "|": "\\textbar{}",
    "–": "--",
    '"': "''",
    "−": "$-$",
    "′": "$'$",
    "\u200c": "{}",  # it prevents a ligature
    "\u200d": "",  # a joiner and a choice of glyph, which are invisible
    "\ufe0f": "",
    **{word[0]: f"$\\{word[1:]}$" for word in _SYMBOLS.split()},
    **dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True)),
    **{
        unicodedata.lookup(f"GREEK {kind} LETTER {name}"): f"$\\{name.replace('amda', 'ambda')}$"
        for kind, names in (("SMALL", _GREEK), ("CAPITAL", _GREEK_CAPITALS))
        for name in names.split()
    },
}
"""{character: its code} for those that pdfLaTeX has in its standard fonts."""
_ACCENTS = dict(zip("\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030c\u0323\u0326", "`'^~=u.\"vdc", strict=True))
"""{combining accent: its command}."""
_SCRIPTS = {"<super>": "\\textsuperscript", "<sub>": "\\textsubscript"}
_LIGATURE = re.compile(r"(?<=-)(?=[-—])|(?<=,)(?=,)|(?<=[!?])(?=‘)")
"""Places between characters that TeX would merge, as it makes a dash of --."""

_FALLBACK_MACRO = r"""\providecommand{\unicodeletter}[2]{% the character U+#1, #2 in UTF-8; its number if it is missing
  \ifdefined\Umathchar \iffontchar\font"#1 \symbol{"#1}\else[U+#1]\fi
  \else\ifcsname u8:\pdfunescapehex{#2}\endcsname \csname u8:\pdfunescapehex{#2}\endcsname\else[U+#1]\fi\fi}%
"""
"""A macro that shows a character if the TeX engine has it.

XeLaTeX and LuaLaTeX have a character if their font has it. pdfLaTeX has it if a package
has declared it.
"""


def escape(text: str) -> str:
    """Return the LaTeX code that shows `text` in one line.

    Pass the finished code through `with_definitions`.
    """
    letters = unicodedata.normalize("NFC", texts.visible(" ".join(text.split())))
    code = ""
    for script, run in itertools.groupby(re.findall(".[\u0300-\u036f]*", letters), _script_command):
        if script:
            code += f"{script}{{{escape(unicodedata.normalize('NFKC', ''.join(run)))}}}"
            continue
        for letter in map(_escape_letter, run):
            if code and _LIGATURE.match(code[-1] + letter, 1):
                code += "{}"
            code += letter
    # the \\ or the rule before a cell would take these for its argument
    return re.sub(r"^[\[*]", r"{\g<0>}", code)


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


def _script_command(letter: str) -> str | None:
    """Return the command for a superscript (³) or a subscript (₂), or else None."""
    return None if letter in "™ªº" else _SCRIPTS.get(unicodedata.decomposition(letter[0]).partition(" ")[0])


def _escape_letter(letter: str) -> str:
    """Return the code of a character with the accents that follow it."""
    if letter in _CODES:
        return _CODES[letter]
    base, *accents = list(unicodedata.normalize("NFD", letter))
    if base.isascii() and base.isalpha() and len(accents) == 1 and accents[0] in _ACCENTS:
        return f"\\{_ACCENTS[accents[0]]}{{{base}}}"
    return "".join(
        _CODES.get(char, f"\\unicodeletter{{{ord(char):04X}}}{{{char.encode().hex().upper()}}}") for char in letter
    )
