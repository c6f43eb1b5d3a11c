"""Programs for developers, which run from a checkout and are not in the wheel."""
