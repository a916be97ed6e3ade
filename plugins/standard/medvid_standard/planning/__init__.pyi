"""What other packages may import. Each name is loaded when it is first used."""

from ._outline import Outline as Outline
from ._outline import choose_temporal_stage as choose_temporal_stage
from ._patients import FEW_PATIENTS as FEW_PATIENTS
from ._patients import HANDFUL as HANDFUL
from .rules import LEAST_VALIDATION as LEAST_VALIDATION
from .rules import has_dense_masks as has_dense_masks
