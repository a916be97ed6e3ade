"""What other packages may import. Each name is loaded when it is first used."""

from .devices import accelerator as accelerator
from .devices import choose_backends as choose_backends
from .environment import linux_kib as linux_kib
from .environment import now as now
from .environment import process_peak_mib as process_peak_mib
from .estimate import filling_a_cache as filling_a_cache
from .nvidia import unusable_card as unusable_card
from .processes import gathered as gathered
from .processes import waiting_group as waiting_group
from .progress import Progress as Progress
from .stopping import end_with_parent as end_with_parent
