"""Read, inspect and augment videos, and find the ultrasound sector. The core calls this code via `medvid.builtin`."""
