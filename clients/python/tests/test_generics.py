"""A class counts however a generic type leads to it."""

import pytest
from support import python

pytestmark = pytest.mark.usefixtures("node")

PROGRAM = """
from pydantic import BaseModel, PrivateAttr, RootModel
from typing_extensions import Generic, Optional, TypeAliasType, TypeVar
class Item(BaseModel): name: str = "before"
T = {}
class Box(BaseModel): item: Optional[T] = None
class Parser(Generic[TypeVar("P")]): pass
class Job(BaseModel):
    _parser = PrivateAttr()
    def using(self, parser):
        self._parser = parser
        return self
    def model_json_schema(self): return self._parser.__orig_class__.__args__[0].model_json_schema()

@evalmesh.tool(pure=True, key=None)
def schema(model): return model.model_json_schema()
@evalmesh.tool(pure=True, version=1)
def outer(): return schema({})
print(outer(), outer.answer().origin)
"""


@pytest.mark.parametrize(
    ("hint", "argument"),
    [
        ("int", "RootModel[list[Item]]([])"),
        ("int", "Job().using(Parser[Item]())"),
        ("TypeVar('T', default=Item)", "Box()"),
        ("TypeVar('T', bound='Item')", "Box()"),
        ("TypeAliasType('T', 'list[Item]')", "Box()"),
        ("TypeAliasType('before', list[int])", "Box()"),
    ],
)
def test_an_edit_reaches_the_schema(hint, argument):
    for text in ("before", "afterwards"):
        printed = python(PROGRAM.format(hint, argument).replace("before", text))
        assert text in printed
        assert "computed" not in printed
