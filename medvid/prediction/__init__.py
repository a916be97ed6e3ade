"""`Predictor`, which answers for new videos with a trained model, and the files that ``predict`` writes."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
