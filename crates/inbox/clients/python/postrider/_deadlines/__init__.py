"""Opens transactions, and limits their handlers and their waits for the database. Start with `judge`."""
