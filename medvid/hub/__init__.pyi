"""What other packages may import. Each name is loaded when it is first used."""

from .published import find as find
