"""Gait preprocessing: from the video of a walking person to the networks' inputs. This module does not import torch."""
