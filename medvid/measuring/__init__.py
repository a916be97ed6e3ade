"""Clinical measurements: the ventricle and its beat, and the gate that checks each value."""
