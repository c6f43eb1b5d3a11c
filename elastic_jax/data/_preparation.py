"""Turn the columns of a table into features, with scikit-learn's transformers.

- Numbers: gaps get the median, and then the column is standardised. Gaps are empty
  cells, `NA`, `NaN`, `?` and the like. Categories that are written as numbers stay
  numbers.
- Numbers with a few other cells, such as `<0.1`, or with a unit, such as `$123`, are
  refused, unless they have so few values that these are categories.
- Other text, and headings such as `id`, `shop_id` or `CustomerId`: one-hot encoded,
  with a gap as a category. There are at most 50 features, and the rarest categories
  share one.
- The same, if over half of the values differ, and more than three: left out, as an
  identifier or free text. That includes most dates.
- Row numbers, columns with a single value, and lines without a target are left out.

The transformers are fitted on the training part, which includes the validation split of
a sweep.
"""

import re
from pathlib import Path

import numpy as np

from elastic_jax._io import files, units
from elastic_jax.data._columns import GAPS, IDENTIFIER, Survey

MAX_CATEGORIES = 50
"""Maximum number of features per column. The rarest categories share the last one."""
FEW_VALUES = 10
"""Up to this many different cells, numbers that are mixed with text count as categories."""
FEW_CELLS = 1 / 4
"""Up to this share of text, a column counts as numbers with a few other cells."""
_WITH_A_UNIT = re.compile(r"[<>≤≥~]? ?[$€£¥]? ?[-+]?\d[\d.,' ]* ?([$€£¥%]|°?[^\W\d_]{1,4}|°)?")


def has_quantities(column: Survey) -> bool:
    """Return whether a column has numbers to compute with, and not categories or ids."""
    return bool(column.counts["number"]) and not column.counts["text"] and not IDENTIFIER.search(column.heading)


def refuse_unread_quantities(path: Path, column: Survey, different: list[str]) -> None:
    """Raise a `ValueError` if a column with these different cells has quantities, but also text."""
    cells = [cell for cell in different if cell.lower() not in GAPS]
    num_texts, num_numbers = column.counts["text"], column.counts["number"]
    if not num_texts or IDENTIFIER.search(column.heading):
        return
    has_stray_text = num_texts <= FEW_CELLS * (num_texts + num_numbers)
    has_units = all(map(_WITH_A_UNIT.fullmatch, cells))
    if (has_stray_text or has_units) and len(cells) > min(FEW_VALUES, (num_texts + num_numbers) / 2):
        line, cell = column.firsts["text"]
        raise ValueError(
            f"{path}, line {line}: {column.heading} = {files.brief(cell)} is not a number, but the column seems to "
            f"hold quantities; it has {units.as_count(num_texts, 'such cell')}. Write plain numbers, or empty the "
            "cells to give them the median, or leave the column out with --drop (drop= in Python)"
        )


def to_features(column: Survey, cells: np.ndarray, train_rows: np.ndarray) -> tuple[np.ndarray | None, str]:
    """Turn a column into features [m, k], and describe what was done.

    The features are None if the column is to be left out.

    Args:
        column: the survey of the column.
        cells: the cells [m]. They are numbers with -inf for a gap, or indices of
            categories with -1 for an empty cell.
        train_rows: the examples on which the transformers are fitted.
    """
    from sklearn import impute, pipeline, preprocessing  # slow to import

    values = np.where(np.isinf(cells), np.nan, cells)[:, None]
    training = values[train_rows]
    known = training[~np.isnan(training)]
    num_different = len(np.unique(known))
    if num_different < 2:
        return None, "left out: it does not vary"

    if has_quantities(column):
        transformer = pipeline.make_pipeline(impute.SimpleImputer(strategy="median"), preprocessing.StandardScaler())
        action = "standardised"
        if num_gaps := np.isnan(values).sum():
            action += f"; {units.as_count(num_gaps, 'gap')} filled with the median, {np.median(known):g}"
    else:
        # The share among the filled cells also finds codes that most examples lack.
        num_filled = len(training) * (1 - column.counts["gap"] / column.counts.total())
        if num_different > max(3, num_filled / 2):
            return None, "left out: an identifier or free text, since most values differ"
        transformer = preprocessing.OneHotEncoder(
            max_categories=MAX_CATEGORIES, handle_unknown="infrequent_if_exist", sparse_output=False
        )
        action = f"{num_different} categories, one-hot encoded"
        if column.counts["gap"]:
            action += "; a gap is a category"
        if num_different > MAX_CATEGORIES:
            action += f"; all but the {MAX_CATEGORIES - 1} most frequent share a feature"
    return transformer.fit(training).transform(values).astype(np.float32), action
