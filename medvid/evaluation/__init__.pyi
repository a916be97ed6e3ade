"""What other packages may import. Each name is loaded when it is first used."""

from ._alarms import find_normal_time as find_normal_time
from ._alarms import own_alarms as own_alarms
from .evaluator import score_validation as score_validation
from .selection import UNKNOWN as UNKNOWN
