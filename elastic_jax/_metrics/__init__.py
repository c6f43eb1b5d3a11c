"""The computations behind `metrics`, and the reading of measured curves."""
