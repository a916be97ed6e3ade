"""What other packages may import. Each name is loaded when it is first used."""

from .build import describe as describe
from .build import sha256 as sha256
from .build import weights_hash as weights_hash
from .info import NO_HEALTHY_FRAMES as NO_HEALTHY_FRAMES
from .info import POSITION_CAUTION as POSITION_CAUTION
from .info import USUAL_FPS as USUAL_FPS
from .info import Calibration as Calibration
from .info import ModelInfo as ModelInfo
from .info import answers_for as answers_for
