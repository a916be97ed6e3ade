"""What other packages may import. Each name is loaded when it is first used."""

from .devices import accelerator as accelerator
from .devices import choose_backends as choose_backends
from .environment import linux_kib as linux_kib
from .environment import now as now
from .environment import process_peak_mib as process_peak_mib
from .folder import from_main as from_main
from .folder import reserved as reserved
from .nvidia import unusable_card as unusable_card
