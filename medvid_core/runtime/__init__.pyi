"""What other packages may import. Each name is loaded when it is first used."""

from .estimate import filling_a_cache as filling_a_cache
from .processes import create_waiting_group as create_waiting_group
from .processes import gather_results as gather_results
from .progress import Progress as Progress
from .stopping import end_with_parent as end_with_parent
