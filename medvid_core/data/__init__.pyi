"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .cases import UNLABELLED as UNLABELLED
from .cases import Assessment as Assessment
from .cases import Batch as Batch
from .cases import Box as Box
from .cases import Case as Case
from .cases import Index as Index
from .cases import Source as Source
from .readers.info import CineInfo as CineInfo
from .sampling import ChosenClip as ChosenClip

PREFETCH: int
