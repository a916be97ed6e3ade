"""What other packages may import. Each name is loaded when it is first used."""

from .alarms import set_alarms as set_alarms
from .matching import Matching as Matching
from .scored import Scored as Scored
from .scoring import CaseRow as CaseRow
from .scoring import build_metrics as build_metrics
from .scoring import metric_names as metric_names
from .scoring import score_cases as score_cases
from .scoring import unseen_classes as unseen_classes
