"""Names that are loaded when first used. docs/write-a-plugin.md says which of them a plugin may import."""

from .stream.streamer import Streamer as Streamer
