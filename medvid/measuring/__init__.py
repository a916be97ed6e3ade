"""Clinical measurements from predicted masks, such as the ejection fraction, and the validity checks on each value."""
