"""Keeps a fault of the cleanup after a handler from replacing that handler's error."""

from collections.abc import Callable

from .._model import is_interruption
from .._redaction import describe_failure
from .._telemetry.log import log


class HandlerError:
    """Remembers one handler's error. As a context manager, it raises that in place of a later one.

    Enter it around each layer of the cleanup, so that the next layer sees the handler's error too. A request
    to stop is not a fault, and passes through.
    """

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        self._is_stopping = is_stopping
        self.error: BaseException | None = None
        #: The errors of the cleanup.
        self.faults: list[BaseException] = []

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, fault: BaseException | None, _traceback: object) -> None:
        error = self.error
        if error is None:
            self.error = fault
            return
        if fault is None or fault is error or is_interruption(fault, self._is_stopping()):
            return
        self.faults.append(fault)
        log.warning("the cleanup after a failed handler has failed too: %s", describe_failure(fault))
        context = error.__context__
        try:
            raise error
        finally:
            # Raising has made the fault the context. Plain assignment fails for a frozen dataclass.
            object.__setattr__(error, "__context__", context)
