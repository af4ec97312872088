"""Calls a tool of each kind, and prints the results. A function that runs prints `ran`."""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import os
import pathlib
import uuid

import evalmesh


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Values:
    plain: dict[int, tuple[bytes, float, int]]
    tags: set[str]
    colour: Colour
    path: pathlib.PurePosixPath
    day: datetime.date
    time: datetime.datetime
    price: decimal.Decimal
    id: uuid.UUID


@evalmesh.tool
def shout(call: evalmesh.Call, file: str) -> str:
    print("ran shout")
    return call.read_text(file).upper()


@evalmesh.tool(version=2)
def look(call: evalmesh.Call) -> list:
    print("ran look")
    return [call.glob("*.wgsl"), call.exists("absent"), call.env("ABSENT"), shout("input")]


@evalmesh.tool(pure=True, key={"model": "small"}, ignore=["client"], scope="team")
def echo(values: Values, client: object, times: int = 1) -> Values:
    print("ran echo")
    return values


@evalmesh.tool(observed=True, name="dice")
async def roll(sides: int) -> bytes:
    print("ran dice")
    return os.urandom(sides)


@evalmesh.tool(observed=True)
def words(text: str):
    print("ran words")
    yield from text.split()


@evalmesh.tool(name="count", version=2, identity="example.com/count", key="exact", pure=True)
def count(text: str, word: str) -> str:
    print("ran count")
    return f"{text.count(word)} in Python"


VALUES = Values({1: (b"\xff", float("inf"), 2**100)}, {"a"}, Colour.RED,
                pathlib.PurePosixPath("a/b"), datetime.date(2000, 1, 2),
                datetime.datetime(2000, 1, 2, 3, 4, 5, 6, datetime.UTC), decimal.Decimal("1.50"),
                uuid.UUID(int=7))

print(repr(shout("input")))
print(look())
print(echo(VALUES, object()) == VALUES)
print(asyncio.run(roll(6)), asyncio.run(roll.sample(1)(6)))
print(list(words("one two")))
print(count("a b a", "a"))
