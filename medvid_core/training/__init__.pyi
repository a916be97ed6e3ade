"""What other packages may import. Each name is loaded when it is first used."""

from .optim import build_optimizer as build_optimizer
from .optim import freeze as freeze
from .session import Session as Session
from .session import Strategy as Strategy
