"""What other packages may import. Each name is loaded when it is first used."""

from ._heart import join_views as join_views
from ._heart import summarise_beats as summarise_beats
from .points import ENDS as ENDS
from .points import lengths as lengths
from .reasons import Reason as Reason
from .ventricle import DISCS as DISCS
