"""Turn the columns of a table into features, with scikit-learn's transformers.

- Numbers: gaps get the median, and then the column is standardised. Gaps are empty
  cells, `NA`, `NaN`, `?` and the like, and other text if there is less than one such
  cell for 20 numbers. Categories that are written as numbers stay numbers.
- Other text, and headings such as `id`, `shop_id` or `CustomerId`: one-hot encoded,
  with a gap as a category. There are at most 50 features, and the rarest categories
  share one.
- The same, if over half of the values differ, and more than three: left out, as an
  identifier or free text. That includes most dates, and numbers with a unit.
- Row numbers, columns with a single value, and lines without a target are left out.

The transformers are fitted on the training part, which includes the validation split of
a sweep.
"""

import re

import numpy as np

from elastic_jax._io import files, units
from elastic_jax.data._columns import Survey, counts_lines

MAX_CATEGORIES = 50
"""Maximum number of features per column. The rarest categories share the last one."""
MAX_TEXT = 0.05
"""Ratio of text cells to numbers below which a column counts as numeric.

The text cells of such a column are treated as gaps.
"""
_IDENTIFIER = re.compile(r"(\b|_)(?i:id)(\b|_)|[a-z]I[dD]$|^(?i:index|rownames|unnamed: 0|)$")


def has_quantities(column: Survey) -> bool:
    """Return whether a column has numbers to compute with, and not categories or ids."""
    return column.counts["text"] < MAX_TEXT * column.counts["number"] and not _IDENTIFIER.search(column.heading)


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
        if counts_lines(cells):
            return None, "left out: it counts the lines"
        transformer = pipeline.make_pipeline(impute.SimpleImputer(strategy="median"), preprocessing.StandardScaler())
        action = "standardised"
        if num_gaps := np.isnan(values).sum():
            action += f"; {units.as_count(num_gaps, 'gap')} filled with the median, {np.median(known):g}"
        if "text" in column.firsts:
            line, cell = column.firsts["text"]
            action += f"; text counts as a gap, such as {files.brief(cell)} in line {line}"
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
