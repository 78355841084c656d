"""The implementation of `benches/report`."""
