"""What other packages may import. Each name is loaded when it is first used."""

from ._heart import Heartbeat as Heartbeat
from .points import ENDS as ENDS
from .points import lengths as lengths
from .reasons import Reason as Reason
from .ventricle import DISCS as DISCS
