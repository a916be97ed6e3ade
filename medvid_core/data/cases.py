"""Re-exports of `medvid_core.cases`, for plugin authors.

The types are defined outside this package because tasks, losses and metrics need them, and must not import it.
"""

from medvid_core.arrays import Array as Array
from medvid_core.box import Box as Box
from medvid_core.cases import HISTORY_LENGTH as HISTORY_LENGTH
from medvid_core.cases import UNLABELLED as UNLABELLED
from medvid_core.cases import Assessment as Assessment
from medvid_core.cases import Batch as Batch
from medvid_core.cases import Case as Case
from medvid_core.cases import Index as Index
from medvid_core.cases import Point as Point
from medvid_core.cases import Reader as Reader
from medvid_core.cases import Region as Region
from medvid_core.cases import Sample as Sample
from medvid_core.cases import Source as Source
from medvid_core.cases import Target as Target
from medvid_core.cases import TimeStamps as TimeStamps
from medvid_core.cases import drop_masks as drop_masks
from medvid_core.cases import is_same_scale as is_same_scale
from medvid_core.cases import replace_fields as replace_fields
