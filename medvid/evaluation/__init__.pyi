"""What other packages may import. Each name is loaded when it is first used."""

from .evaluator import score_validation as score_validation
from .selection import UNKNOWN as UNKNOWN
