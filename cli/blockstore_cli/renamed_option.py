"""Options whose released names keep working without appearing in the help."""

from __future__ import annotations

from copy import copy
from typing import Any

import click


class RenamedOption(click.Option):
    """An option that also accepts `old_name`, which help texts and shell completion omit."""

    def __init__(self, *args: Any, old_name: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.old_name = old_name

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        """Register both names for the same parameter."""
        super().add_to_parser(parser, ctx)
        alias = copy(self)
        alias.opts = [self.old_name]
        click.Option.add_to_parser(alias, parser, ctx)
