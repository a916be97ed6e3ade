"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .sampling import ChosenClip as ChosenClip

PREFETCH: int
