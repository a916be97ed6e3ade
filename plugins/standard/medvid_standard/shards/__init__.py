"""Large data: tar shards in the WebDataset convention, in a folder or an object store."""
