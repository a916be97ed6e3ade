"""What this distribution offers. Imports no torch."""

from __future__ import annotations

MEDVID_PLUGIN_API = (2, 1)
