"""The library's SQL, and the ways to reach a driver or an ORM."""
