"""The page with all commands, made from their help texts."""

import inspect
import re
from collections.abc import Iterator

import click

from raftcoord_cli.main import main

HEAD = """# Commands

This page is generated from `raftcoord COMMAND --help`. \
Every command takes `-o json` for programs,
and most take `-c PATH` for the cluster.yaml. [Errors](errors.md#exit-codes-of-commands) lists the exit codes.
"""
COMMON = frozenset(("--help", "--output", "--config"))


def command_page() -> str:
    """The whole page."""
    return (
        "\n".join([HEAD, *(line for words, command in leaves(main, ()) for line in described(words, command))]) + "\n"
    )


def leaves(command: click.Command, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    if not isinstance(command, click.Group):
        yield words, command
        return
    context = click.Context(command)
    for name in command.list_commands(context):
        found = command.get_command(context, name)
        if found is not None and not found.hidden:
            yield from leaves(found, (*words, name))


def described(words: tuple[str, ...], command: click.Command) -> Iterator[str]:
    # click keeps the help option that it creates here, so it needs both names for later tests.
    context = click.Context(command, info_name=" ".join(("raftcoord", *words)), help_option_names=["-h", "--help"])
    usage = " ".join(command.collect_usage_pieces(context))
    yield from (f"## {' '.join(words)}", "", f"`raftcoord {' '.join(words)} {usage}`", "")
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(command.help or "")):
        lines = paragraph.splitlines()
        if lines[:1] == ["\b"]:
            yield from ("```", *lines[1:], "```", "")
        else:
            yield from (" ".join(escaped(line.strip()) for line in lines), "")
    rows = [
        record
        for parameter in command.get_params(context)
        if isinstance(parameter, click.Option) and not COMMON.intersection(parameter.opts)
        if (record := parameter.get_help_record(context))
    ]
    if rows:
        yield from ("| option | description |", "| --- | --- |")
        yield from (f"| `{option.replace('|', escaped('|'))}` | {escaped(about)} |" for option, about in rows)
        yield ""


def escaped(text: str) -> str:
    return re.sub(r"\s+", " ", text).replace("|", "\\|").replace("<", "&lt;")
