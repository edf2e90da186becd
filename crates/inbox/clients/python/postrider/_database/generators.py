"""Ends the unfinished generators of a failed handler, which the traceback of its error keeps alive.

Such a generator runs its cleanup when the garbage collector finds it. That can be on any thread, in the
transaction of another message, and while the driver holds its lock. Clearing a frame releases its variables
earlier. Closing the connection is not enough, because Django and a scoped session would use the next one.
"""

from inspect import CO_OPTIMIZED, GEN_SUSPENDED, getgeneratorstate
from types import FrameType, GeneratorType

from .frames import clearable_frames, release_all

#: A plain SQL error can interrupt a generator of these packages, or one that was passed to them.
_LIBRARIES = ("django.", "psycopg.", "sqlalchemy.")


def release_generators(error: BaseException) -> None:
    """Clears all frames if a variable is an unfinished generator, so that its cleanup runs now."""
    if any(map(_holds_generator, clearable_frames(error))):
        release_all(error)


def _holds_generator(frame: FrameType) -> bool:
    # The variables of `eval` are in any mapping of the application.
    is_function = frame.f_code.co_flags & CO_OPTIMIZED
    if not is_function or str(frame.f_globals.get("__name__")).startswith(_LIBRARIES):
        return False
    # isinstance() would evaluate a lazy proxy.
    generators = (it for it in frame.f_locals.values() if type(it) is GeneratorType)
    return any(getgeneratorstate(it) == GEN_SUSPENDED for it in generators)
