"""Opens transactions, and decides how long each may wait for the database. Start with `judge`."""
