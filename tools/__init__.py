"""Programs for developers, which run from a checkout and are not in the wheel."""

import pkgutil

__path__ = pkgutil.extend_path(__path__, __name__)  # an editable installation must not hide a user's folder `tools`
