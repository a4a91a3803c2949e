"""The tree of commands, for tests that run every command."""

from collections.abc import Iterator
from typing import NamedTuple

import click

from raftcoord_cli.main import main


class CommandPath(NamedTuple):
    """A command and its path in the command tree."""

    path: tuple[str, ...]
    command: click.Command

    def __str__(self) -> str:
        return " ".join(self.path) or "raftcoord"


def walk(command: click.Command = main, path: tuple[str, ...] = ()) -> Iterator[CommandPath]:
    yield CommandPath(path, command)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None, name
            yield from walk(below, (*path, name))


ALL_COMMANDS = list(walk())
GROUPS = [found for found in ALL_COMMANDS if isinstance(found.command, click.Group)]
LEAVES = [found for found in ALL_COMMANDS if not isinstance(found.command, click.Group)]


def required_arguments(parameter: click.Parameter) -> list[str]:
    """Return placeholder arguments if ``parameter`` is a required option."""
    required = isinstance(parameter, click.Option) and parameter.required
    return [parameter.opts[0], "x"] if required else []
