"""The conformance tests of plugins: one file for each kind of component, and one test for each requirement.

The docstring of a test states the requirement.
"""
