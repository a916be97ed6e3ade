"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .clip_fragments import join_folders as join_folders
from .clips import Media as Media
from .clips import group_into_clips as group_into_clips
from .clips import list_clips as list_clips
from .folders import list_files as list_files
from .folders import list_folders as list_folders
from .folders import natural_key as natural_key
from .folders import require_folder as require_folder
from .layouts.echonet import EJECTION_FRACTION as EJECTION_FRACTION
from .layouts.echonet import SPLITS as SPLITS
from .layouts.unlabelled import list_videos_at as list_videos_at
from .listing import Listing as Listing
from .listing import make_index as make_index
from .manifest_parts.manifest_config import ManifestConfig as ManifestConfig
from .manifest_parts.manifest_rows import find_manifests as find_manifests
from .tables import read_number as read_number
from .tables import read_table as read_table
