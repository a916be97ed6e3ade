"""What other packages may import. Each name is loaded when it is first used."""

from ._remux import copy_for_browser as copy_for_browser
from .containers import decoder_limits as decoder_limits
from .containers import live_stream as live_stream
from .containers import stream_of as stream_of
