"""Detection, tracking and measurement of lesions. Unlike an organ, a lesion is often absent, and there may be several.

    probabilities  →  connected components  →  tracks over time  →  confidence, threshold  →  masks, list, scores

A still image is treated as a video of one frame.
"""
