"""What other packages may import. Each name is loaded when it is first used."""

from .session import Session as Session
from .session import Strategy as Strategy
