"""Keeps a forked process from using the connections, locks and threads of its parent."""

import os
from collections.abc import Callable


class PerProcess[T]:
    """A value that each process creates for itself.

    It compares process ids, because servers such as uWSGI fork without calling Python's hooks. The parent's
    value is kept, because a connection that is collected may tell the server to end the parent's session.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values = {os.getpid(): create()}

    def get(self) -> T:
        try:
            return self._values[os.getpid()]
        except KeyError:
            return self._values.setdefault(os.getpid(), self._create())
