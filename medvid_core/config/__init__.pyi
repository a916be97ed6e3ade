"""What other packages may import. Each name is loaded when it is first used."""

from .resolved import ResolvedConfig as ResolvedConfig
from .resolved import derive_settings as derive_settings
from .sections import build_section as build_section
from .sections import default_settings as default_settings
from .settings import CHOSEN as CHOSEN
from .settings import AugmentConfig as AugmentConfig
from .settings import ClipConfig as ClipConfig
from .settings import RunConfig as RunConfig
from .settings import SplitConfig as SplitConfig
from .settings import check_setting as check_setting
from .settings import require_choice as require_choice
from .settings import with_lists as with_lists
from .values import MAPPINGS as MAPPINGS
from .values import SMART_QUOTES as SMART_QUOTES
from .yaml_text import as_word as as_word
from .yaml_text import parse_yaml_nodes as parse_yaml_nodes
