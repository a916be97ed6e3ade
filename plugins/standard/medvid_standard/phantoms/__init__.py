"""Phantoms: synthetic videos, generated on the fly, so that every model can be trained and tested without data.

The fields of the dataclasses that describe a case enter its fingerprint, and the order of random draws determines its
content. Changing either changes the data sets.
"""
