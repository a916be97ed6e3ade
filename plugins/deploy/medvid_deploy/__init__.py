"""Export trained models, publish them, and serve a page on which to try them."""
