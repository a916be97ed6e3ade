"""What other packages may import. Each name is loaded when it is first used."""

from ._alarms import find_normal_time as find_normal_time
from ._alarms import own_alarms as own_alarms
from .evaluator import score_model as score_model
from .evaluator import score_validation as score_validation
from .plan import check_other_data as check_other_data
from .selection import UNKNOWN as UNKNOWN
