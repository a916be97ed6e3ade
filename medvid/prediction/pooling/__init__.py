"""Study-level pooling (multiple-instance learning): each method is a weighted mean of the videos' predictions."""
