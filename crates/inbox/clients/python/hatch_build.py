"""Packages the SQL files from a clone without symbolic links, such as Git for Windows makes."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class FollowLinks(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        for file in Path(self.root, "postrider", "sql").glob("*.sql"):
            # In place of a link, Git writes a file that contains its target.
            if (text := file.read_text("utf-8")).startswith("../"):
                build_data["force_include"][str(file.parent / text)] = f"postrider/sql/{file.name}"
