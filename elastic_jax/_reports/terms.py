"""Translate the library's stored labels into the field's terms for display.

JSON values, CSV files and run folders must keep the stored spelling.
"""

import re

TERMS = {
    r"95 % band(s?)": r"95 % confidence interval\1",
    r"band(s?)": r"interval\1",
    r"(with|without|no) memory": r"\1 error feedback",
    r"an error memory": "error feedback",
    r"(?<!shared )memory(?=, logistic: exponent)": "error feedback",
    r"our coins": "our seeds",
    r"coins": "seed",
    r"alike(?=, [\d.]+ [MG]bit)": "equal workers",
    r"(?<!modes )(?<!all )alike": "i.i.d.",
    r"hardest gradients that was found": "hardest gradients found",
    r"noise of (two|three)(?! workers)": r"noise of \1 workers",
    r"(top [13]0 % without)(?! error| feedback)": r"\1 feedback",
    r"all heard": "full participation",
    r"stand-ins": "substituted gradients",
    r"different data": "non-IID data",
}


def display_text(text: str) -> str:
    """Return one of the library's own labels as it is shown to people.

    Parts of paths, such as coins.npz, are not changed.
    """
    for old, new in TERMS.items():
        text = re.sub(rf"(?<![\w/\\.-]){old}(?![\w/\\-]|\.\w)", new, text)
    return text
