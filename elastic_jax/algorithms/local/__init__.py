"""Local methods: workers take steps on their own parameters, and average at intervals."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__all__.sort(key=lambda name: name != "local_sgd")  # the first variant represents the family
