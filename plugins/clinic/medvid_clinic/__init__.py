"""From a hospital's export to results in its viewer."""
