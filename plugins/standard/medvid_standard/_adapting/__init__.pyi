"""What an exported script calls in place of the hooks. Each name is loaded when it is first used."""

from .choosing import adapt_video as adapt_video
from .judging import create_judge as create_judge
