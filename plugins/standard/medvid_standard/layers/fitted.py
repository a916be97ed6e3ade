"""Re-exports of the layers that medvid fits after training, for plugins whose networks include one."""

from medvid.fitting.layers.decoding.layer import Decoders as Decoders
from medvid.fitting.layers.linear_probe import LinearProbe as LinearProbe
from medvid.fitting.layers.normal_memory.network import NormalMemory as NormalMemory
from medvid.fitting.layers.resizing import resize_frames as resize_frames
from medvid.fitting.layers.temporal_stage.neighbours import StageState as StageState
from medvid.fitting.layers.temporal_stage.stage import TemporalStage as TemporalStage
