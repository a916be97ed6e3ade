"""What other packages may import. Each name is loaded when it is first used."""

from .estimate import filling_a_cache as filling_a_cache
from .processes import gathered as gathered
from .processes import waiting_group as waiting_group
from .progress import Progress as Progress
from .stopping import end_with_parent as end_with_parent
