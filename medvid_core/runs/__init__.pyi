"""What other packages may import. Each name is loaded when it is first used."""

from ._flaws import Flaw as Flaw
from ._flaws import read_flaws as read_flaws
from .record import Run as Run
from .stored import StoredRun as StoredRun
