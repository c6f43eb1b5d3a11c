"""Decentralised methods: workers average with their neighbours on a graph."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__all__.sort(key=lambda name: name != "gossip_sgd")  # the first variant represents the family
