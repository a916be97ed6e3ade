"""Gait analysis from one person's joints: step detection in straight walking, and the clinical gait parameters."""
