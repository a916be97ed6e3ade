"""What other packages may import. Each name is loaded when it is first used."""

from .record import Run as Run
from .stored import StoredRun as StoredRun
