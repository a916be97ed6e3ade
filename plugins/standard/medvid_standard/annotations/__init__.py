"""What annotation tools export: a description that is the same for every format, and the data set made of it.

``shapes`` and ``drawings`` describe what was drawn, ``files`` lists the formats and finds their files, ``videos`` gives
each drawing its video, and ``dataset`` makes an index of them. The other modules read and write one format each.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
