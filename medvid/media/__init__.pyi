"""What other packages may import. Each name is loaded when it is first used."""

from ._remux import copy_for_browser as copy_for_browser
from .containers import decoder_limits as decoder_limits
from .containers import live_stream as live_stream
from .containers import stream_of as stream_of
from .fan import fan_box as fan_box
from .marks import Marks as Marks
from .text import Text as Text
from .text import hide_text as hide_text
from .text import read_shown as read_shown
