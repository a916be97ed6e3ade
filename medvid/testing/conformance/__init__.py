"""What medvid promises about every plugin, one file for each kind of component it offers, one test for each promise.

The docstring of a test is the promise.
"""
