"""Reader of single-frame and multi-frame DICOM files. pydicom is imported only when such a file is read.

This package reads one file at a time; `medvid_standard.formats.series` assembles cines from several files.

| module    | job                                                             |
| --------- | --------------------------------------------------------------- |
| `opening` | recognise a file and open its header                            |
| `summary` | timing, calibration and frame positions, from the header alone  |
| `windows` | the grey window of a cine                                       |
| `reading` | frames, from the stored integers to RGB with text blacked out   |

No patient name, id or date appears in any result, error message, warning or log. Errors do not name the path either, as
exported files are often named after patients; the caller adds the case id.

All functions that take a path raise a `DataError` if the file is missing, truncated, damaged or no DICOM file.
"""

from medvid_standard.formats.dicom import opening, reading, summary, windows
from medvid_standard.formats.dicom.opening import find_deflated as find_deflated
from medvid_standard.formats.dicom.opening import guard_reading as guard_reading
from medvid_standard.formats.dicom.opening import omit_sizes_from_errors as omit_sizes_from_errors
from medvid_standard.formats.dicom.opening import open_elements as open_elements
from medvid_standard.formats.dicom.opening import open_header as open_header
from medvid_standard.formats.dicom.opening import recognises as recognises
from medvid_standard.formats.dicom.opening import stat_dicom as stat_dicom
from medvid_standard.formats.dicom.reading import find_marks as find_marks
from medvid_standard.formats.dicom.reading import has_high_bit_depth as has_high_bit_depth
from medvid_standard.formats.dicom.reading import read as read
from medvid_standard.formats.dicom.reading import read_as_recorded as read_as_recorded
from medvid_standard.formats.dicom.reading import read_raw as read_raw
from medvid_standard.formats.dicom.reading import read_values as read_values
from medvid_standard.formats.dicom.reading import read_windowed as read_windowed
from medvid_standard.formats.dicom.summary import is_segmentation as is_segmentation
from medvid_standard.formats.dicom.summary import probe as probe
from medvid_standard.formats.dicom.summary import read_frame_layout as read_frame_layout
from medvid_standard.formats.dicom.summary import read_identifiers as read_identifiers
from medvid_standard.formats.dicom.summary import recording as recording
from medvid_standard.formats.dicom.summary import size as size
from medvid_standard.formats.dicom.summary import stored_frames as stored_frames
from medvid_standard.formats.dicom.windows import find_window as find_window

__all__ = ["find_deflated", "open_elements", "recognises"]


def release() -> None:
    """Clear the caches of headers, grey windows and burned-in annotations."""
    opening.load_dataset.cache_clear()
    summary.load_summary.cache_clear()
    windows.clear_cache()
    reading.clear_cache()
