"""What other packages may import. Each name is loaded when it is first used."""

from ._adapt import parse_adapt as parse_adapt
from ._defaults import default_settings as default_settings
from ._method import explain_settings as explain_settings
from ._words import as_word as as_word
from ._yaml import parse_yaml_nodes as parse_yaml_nodes
from .composition import DEFAULT_DATASET as DEFAULT_DATASET
from .composition import accepts_settings as accepts_settings
from .composition import choose_model as choose_model
from .composition import compose as compose
from .composition import compose_data as compose_data
from .datasets import check_words as check_words
from .datasets import datasets_for as datasets_for
from .datasets import located as located
from .parsing import parse_overrides as parse_overrides
from .parsing import read_config_file as read_config_file
