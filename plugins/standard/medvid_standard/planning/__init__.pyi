"""What other packages may import. Each name is loaded when it is first used."""

from ._outline import Outline as Outline
from .rules import LEAST_VALIDATION as LEAST_VALIDATION
from .rules import has_dense_masks as has_dense_masks
