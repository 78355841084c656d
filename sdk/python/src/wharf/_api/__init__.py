"""The client's calls, each written once as an operation. The two clients expose them as methods."""
