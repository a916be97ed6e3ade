"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .blocks import AliasedModule as AliasedModule
from .blocks import Video as Video
from .blocks import as_batch as as_batch
from .constants import send_constant as send_constant
from .dinov2 import dinov2_for_timm as dinov2_for_timm
from .fitted import Decoders as Decoders
from .fitted import LinearProbe as LinearProbe
from .fitted import NormalMemory as NormalMemory
from .fitted import StageState as StageState
from .fitted import TemporalStage as TemporalStage
from .fitted import resize_frames as resize_frames
from .heads import Heads as Heads
from .heads import Pool as Pool
from .heads import PoolState as PoolState
from .motion import MotionCues as MotionCues
from .pyramid import Pyramid as Pyramid
from .pyramid import UpPath as UpPath
from .pyramid import resized as resized
from .temporal import DilatedStack as DilatedStack
from .temporal import GRUStack as GRUStack
from .temporal import MambaStack as MambaStack
from .temporal import NoStack as NoStack
from .temporal import Refinement as Refinement
from .temporal import State as State
from .temporal import TransformerStack as TransformerStack
