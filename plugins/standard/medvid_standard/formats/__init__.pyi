"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .cines import in_one_plane as in_one_plane
from .detect import clip_reader as clip_reader
from .dicom_header import parse_numbers as parse_numbers
from .dicom_silence import silence_pydicom as silence_pydicom
from .ultrasound import M_MODE as M_MODE
from .ultrasound import RENDERING as RENDERING
from .ultrasound import SPECTRAL as SPECTRAL
from .ultrasound import is_rest as is_rest
from .ultrasound import read_code as read_code
from .ultrasound import read_modality as read_modality
from .ultrasound import read_mode as read_mode
from .ultrasound import read_mode_bits as read_mode_bits
from .ultrasound import read_stage as read_stage
from .ultrasound import read_view as read_view
