"""What other packages may import. Each name is loaded when it is first used."""

from ._agreement import warn_of_measurements as warn_of_measurements
from ._alarm_rule import AlarmRule as AlarmRule
from ._gate import Withheld as Withheld
from ._lesions import Lesion as Lesion
from ._order import find_order as find_order
from ._order import has_segments as has_segments
from ._order import read_orders as read_orders
from ._order import record_orders as record_orders
from ._positions import depends_on_position as depends_on_position
from ._segments import FrameClock as FrameClock
from ._segments import Segment as Segment
from ._segments import Timeline as Timeline
from ._segments import make_timelines as make_timelines
from .cautions import LEAST_CONFIDENCE as LEAST_CONFIDENCE
from .cautions import note_adapted as note_adapted
from .cautions import unlike_in as unlike_in
from .cautions import unlike_training as unlike_training
from .clips import plan_clips as plan_clips
from .colours import foreground as foreground
from .colours import palette as palette
from .colours import to_hex as to_hex
from .loading import combine_initial_weights as combine_initial_weights
from .predictor import Predictor as Predictor
from .writing import predict as predict
from .writing import read_mask as read_mask
from .writing import save_mask as save_mask
