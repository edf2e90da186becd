"""Takes a message through its attempts until it may be acknowledged. Start with `policy`."""
