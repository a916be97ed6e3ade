"""Why a clinical measurement is not given, in the words that tables, reports and the page show."""

from enum import StrEnum

SPECKS = "lesions-found/specks"
"""The column that counts the specks of a case."""

BY_CAMUS = "ejection-fraction-camus"
"""The metric that repeats the ejection fraction by CAMUS's formula."""

WITHHELD = "withheld/"
"""With the name of a metric, the column of ``cases.csv`` that says what was withheld and why."""
IMPLAUSIBLE = "implausible/"
"""With the name of a number that a model predicts directly, the column that says why it is no measurement."""
SWAPPED = "swapped/"
"""With the name of a metric, the column that says that ``ed_frame`` and ``es_frame`` were exchanged."""


class Reason(StrEnum):
    """Each continues a sentence such as "No ejection fraction: …". See `medvid_standard.measuring.gate`."""

    MODALITY = "not an ultrasound image, so the apical formulas do not apply"
    MODE = "the file shows M-mode, spectral Doppler or a rendering of a volume"
    VIEW = "not an apical two-, three- or four-chamber view"
    NO_VIEW = "the view is unknown (a manifest can state it in the column view)"
    NO_CODE = "not an apical two- or four-chamber view"
    ROUND = "the view is unknown, and the ventricle is round, as in a short-axis view"
    MOSTLY_ROUND = "the view is unknown, and most ventricles of these data are round, as in a short-axis view"
    PREPARED = "a preprocessor has cropped and resized the frames"
    NO_SCALE = "the pixel spacing is unknown"
    CHANGED = "the picture has changed before this beat, so the pixel spacing may no longer hold"
    REGIONS = "the mask does not lie within ultrasound regions of one scale"
    ONE_FRAME = "end diastole and end systole are not both annotated"
    APART = "the picture changes between end diastole and end systole"
    SHORT = "the clip is too short to hold a whole beat"
    PARTIAL = "the clip holds only part of a beat: the ventricle is still growing or shrinking at its start or end"
    MISSING = "the ventricle was not found in some or all frames"
    PIECES = "the ventricle falls into pieces"
    CUT = "the ventricle is cut off by the border of the picture or of the sector"
    JUMPS = "the ventricle's size jumps between frames"
    NO_BEAT = "the ventricle's size does not change as it does in a heartbeat"
    STILL = "the mask does not move"
    IMPOSSIBLE = "the value is impossible"
    IMPLAUSIBLE = "the value is outside the plausible range"
    NO_ANSWER = "the model gave no answer"
    REVERSED = "the ventricle is larger in the frame named es_frame than in the one named ed_frame"
    NO_ATRIUM = "the atrium was not found"
    ATRIUM_CUT = "the atrium is cut off by the border of the picture or of the sector"
    UNLIKE = "the video is unlike the model's training pictures"
