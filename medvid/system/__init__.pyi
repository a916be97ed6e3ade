"""What other packages may import. Each name is loaded when it is first used."""

from ._bfloat16 import has_bfloat16 as has_bfloat16
from ._bfloat16 import uses_bfloat16 as uses_bfloat16
from ._file_names import safe_names as safe_names
from ._hashes import hash_of as hash_of
from ._hashes import plain as plain
from ._memory import peak_bytes as peak_bytes
from ._private import open_private_folder as open_private_folder
from ._threads import Share as Share
from .devices import choose_backends as choose_backends
from .devices import create_accelerator as create_accelerator
from .environment import measure_process_peak_mib as measure_process_peak_mib
from .environment import now as now
from .environment import read_linux_kib as read_linux_kib
from .folder import from_main as from_main
from .folder import remove_torn as remove_torn
from .folder import reserved as reserved
from .nvidia import unusable_card as unusable_card
from .open_files import release_files as release_files
