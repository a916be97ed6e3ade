"""The conformance suite for plugins (``pytest --medvid-plugin DISTRIBUTION``), and helpers for their tests."""
