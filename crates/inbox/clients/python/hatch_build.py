"""Packages the SQL files to which the links in postrider/sql point, instead of the links."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class FollowLinks(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        for file in Path(self.root, "postrider", "sql").glob("*.sql"):
            if file.is_symlink():
                target = file.resolve()
            # In place of a link, Git for Windows writes a file that contains its target.
            elif (text := file.read_text("utf-8")).startswith("../"):
                target = file.parent / text
            else:
                continue
            build_data["force_include"][str(target)] = f"postrider/sql/{file.name}"
