"""What other packages may import. Each name is loaded when it is first used."""

from .options import add_options as add_options
