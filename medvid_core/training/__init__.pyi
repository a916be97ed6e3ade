"""What other packages may import. Each name is loaded when it is first used."""

from .optim import build_optimizer as build_optimizer
from .optim import freeze as freeze
from .request import Outset as Outset
from .request import TrainingRequest as TrainingRequest
from .session import Session as Session
from .session import Strategy as Strategy
from .setup import check_data as check_data
