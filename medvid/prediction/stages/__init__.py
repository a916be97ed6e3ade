"""The steps of the inference pipeline. `medvid.prediction.pipeline.build_pipeline` puts them in order."""
