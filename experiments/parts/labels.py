"""Show a stored id under another name.

Ids are in config.json, points.csv and the names of pieces. They keep their spelling, so that stored folders resume.
"""


class Labels(dict[str, str]):
    """{id: its name in tables, claims and figures}. An id without an entry is shown as it is."""

    def __missing__(self, id: str) -> str:
        return id

    @property
    def ids(self) -> dict[str, str]:
        """Return {label: id}."""
        return {label: id for id, label in self.items()}
