"""Synchronous methods: all workers compute their gradients in rounds."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__all__.sort(key=lambda name: name != "synchronous_sgd")  # the first variant represents the family
