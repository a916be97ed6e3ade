"""What other packages may import. Each name is loaded when it is first used."""

from ._precision import PRECISIONS as PRECISIONS
from ._rehearsal import TrialStep as TrialStep
from ._weights import PlanAndWeights as PlanAndWeights
from .muon import Muon as Muon
from .optimizer import build_optimizer as build_optimizer
from .optimizer import freeze as freeze
from .request import TrainingRequest as TrainingRequest
from .setup import check_data as check_data
