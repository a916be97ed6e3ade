"""Temporal decoding of frame classes, such as surgical phases, over a whole recording: offline or in a stream.

- ``layer.py`` is the layer that a network holds, with one decoder per output.
- ``decoder.py`` blends the scores of each frame into "evidence" (logits), and passes it through Mamba to a Markov
  chain.
- ``probe.py`` scores single frames, ``memory.py`` holds the Mamba layers, and ``chain.py`` the Markov chain.

Axes are B recordings, T frames, D features, K classes and S states of the chain.
"""
