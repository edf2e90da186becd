"""Releases the variables of a failed handler, which the traceback of its error keeps alive.

A generator among them runs its cleanup when the garbage collector finds it. That can be on any thread, in the
transaction of another message, and while the driver holds its lock. Error reporters show those variables, so
an adapter releases them only if it has a reason.
"""

from collections.abc import Iterator
from contextlib import suppress
from inspect import GEN_SUSPENDED, getgeneratorstate
from traceback import walk_tb
from types import FrameType, GeneratorType

#: A plain SQL error can interrupt a generator of these packages, which needs no cleanup.
_LIBRARIES = ("django.", "psycopg.", "sqlalchemy.")


def hold_generator(error: BaseException) -> bool:
    """Whether a variable of the application is a generator that has started and not finished."""
    # isinstance() would evaluate a lazy proxy.
    return any(
        type(value) is GeneratorType and getgeneratorstate(value) == GEN_SUSPENDED
        for frame in _frames_of(error)
        if not str(frame.f_globals.get("__name__")).startswith(_LIBRARIES)
        for value in list(frame.f_locals.values())
    )


def clear(error: BaseException) -> None:
    """Drops the variables. A generator that nothing else refers to runs its cleanup during this call."""
    for frame in _frames_of(error):
        with suppress(RuntimeError):  # The frame is still running.
            frame.clear()
            # Before Python 3.13, this attribute is a copy of the variables. Reading it updates the copy.
            _ = frame.f_locals


def _frames_of(error: BaseException) -> Iterator[FrameType]:
    """The frames of an error and of those that have led to it."""
    chain = [error]
    for link in chain:
        yield from (frame for frame, _ in walk_tb(link.__traceback__))
        for earlier in (link.__cause__, link.__context__):
            if earlier is not None and not any(earlier is it for it in chain):
                chain.append(earlier)
