"""The library's logger."""

import logging

log = logging.getLogger("postrider")


class WarnOnce:
    """Logs each text only the first time."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def __call__(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("%s", text)
