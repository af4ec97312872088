"""Each edit that changes a result changes the key, or is warned of. No node is needed."""

import importlib
import re
import sys
from pathlib import Path

import pytest

HEAD = """
import collections, contextlib, contextvars, dataclasses, enum, functools, threading, typing
from dataclasses import dataclass, field
from typing import Annotated, Generic, Literal, NamedTuple, Protocol, TypedDict, TypeVar
from evalmesh import tool
import library
"""
PYDANTIC = "from pydantic import *\n"
LIBRARY = """
import functools, types
url = None
class BaseSettings: pass
class Agent:
    def __init__(self, *functions): self.tools = [Step(it) for it in functions]
class Step:
    def __init__(self, function): self.function = function
def table(name):
    def decorate(kind):
        kind.__table__ = Step(name)
        return kind
    return decorate
def aggregate(how):
    return lambda inner: functools.wraps(inner)(lambda: how(inner()))
def hide(*_, **__): return lambda it: it
def set_option(it): pass
def register(it): return it
def even(it): pass
def odd(it): pass
def negate(inner): return lambda it: not inner(it)
config = types.ModuleType("library.config")
"""
USE = "\n@tool(pure=True)\ndef f(): return A"
KEYED = "\n@tool(pure=True, key=None)\ndef f(): return A"
VERSIONED = "import evalmesh\n@evalmesh.tool(pure=True, version=1)\ndef A(): pass\n"
SCALED = """
def scaled(factor):
    return lambda inner: functools.wraps(inner)(lambda: factor * inner())
"""
# «old|new» is the edit. A line such as `# pkg/text.py` begins another file. `V` is a constant that
# only the loaded class shows.
FOLLOWED = {
    "table for a class": "B = {'a': «1|2»}\n@library.hide(B)\nclass A: pass" + USE,
    "captured steps": "f = (lambda A: tool(pure=True, key=None)(lambda: A))((«min, max|max, min»))",
    "moved overload": "A, b, c = functools.singledispatch(lambda _: 0), lambda _: 1, lambda _: 2\n"
    "A.register(int, b), A.register(str, «b|c»), A.register(float, c)" + USE,
    "query that is passed on": "V = «1|2»\ndef b(a, q): a.query(q)\nA = lambda a: b(a, '@V')" + USE,
    "own logger": "import logging\nclass B(logging.Logger): b = «1|2»\nA = B('a')" + USE,
    "setting that a library has used up": "@library.hide(«1|2»)\ndef A(): pass" + USE,
    "alias of a class decorator": "from pkg import b as c\n@c\nclass A: pass"
    + USE
    + "\n# pkg/__init__.py\nimport library\nV = «1|2»\nb = library.hide(V)",
    "docstring of a field": "class A(TypedDict):\n a: int\n '«a|b»'" + USE,
    "replaced method": "class A:\n def _(): return «1|2»\n def _(): pass" + USE,
    "object in an annotation": "def A(a: Annotated[int, library.Step(«1|2»)]): pass" + USE,
    "wrapper of a library's constructor": "V = «1|2»\nclass A: pass\n"
    "setattr(A, '__init__', functools.wraps(library.Step.__init__)(lambda _: V))" + USE,
    "unset field of a constant": PYDANTIC + "class B(BaseModel, frozen=True): b: int = 0\n"
    "for A in [B(«|b=0»)]: pass" + USE,
    "equal settings": "library.a, library.b, library.c = 1, «1|2», 2\n"
    "A = lambda: (library.a, library.b, library.c)" + USE,
    "native method of a class": "class B(int): b = «1|2»\nfor A in [B.from_bytes]: pass" + USE,
    "helper of a moved field": "def c(): return «1|2»\nclass A: b = c()\ndel A.b" + USE,
    "default that a library has moved": "class A:\n b: int = «1|2»\ndel A.b" + USE,
    "dictionary of a module": "import pkg\nA = lambda: pkg.__dict__"
    + USE
    + "\n# pkg/__init__.py\nB = «1|2»",
    "query in a module": "import pkg\nB = «1|2»\nA = lambda a: a.query(pkg.C[0])"
    + USE
    + "\n# pkg/__init__.py\nC = ('a > @B',)",
    "enum in a library": "import http\nlibrary.url = http.HTTPStatus(20«1|2»)\n"
    "A = lambda: library.url" + USE,
    "attribute of a partial": "B = functools.partial(len)\nB.c = «1|2»\nA = lambda: B.c" + USE,
    "assigned signature": "import inspect\ndef A(): pass\n"
    "A.__signature__ = inspect.signature(lambda «a|b»: 1)" + USE,
    "unassigned field": "@dataclass(frozen=True)\nclass B:\n a: int\n b: int = field(init=False)\n"
    "A = B(«1|2»)" + USE,
    "method of a versioned result": "class B:\n def b(self): return «1|2»\n"
    "@tool(version=1)\ndef A() -> list[B]: pass" + USE,
    "order of a versioned tuple": "A = collections.namedtuple('A', '«a b|b a»')\n"
    "@tool(version=1)\ndef f() -> A: pass",
    "built-in handler": "A = functools.singledispatch(lambda it: 0)\n"
    "A.register(float, «round|int»)" + USE,
    "default of a recursive call": "def a(b=«1|2»): return a()\nf = tool(a)",
    "argument of a decorating object": "class B:\n def __init__(self, n): self.n = n\n"
    " def __call__(self, g): return functools.wraps(g)(lambda: g() * self.n)\n"
    "@B(«1|2»)\ndef A(): pass" + KEYED,
    "argument of a context manager": "@contextlib.contextmanager\ndef B(n): yield\n"
    "@B(«1|2»)\ndef A(): pass" + USE,
    "model that a library has made": PYDANTIC
    + "A = create_model('B', __module__='library', a=(int, «1|2»))"
    + USE,
    "description of a partial": "A = functools.partial(len)\nA.__doc__ = '«a|b»'" + USE,
    "description of a cache": "A = functools.cache(lambda: 1)\nA.__doc__ = '«a|b»'" + USE,
    "initializer of a pool": "from concurrent.futures import ThreadPoolExecutor\n"
    "A = ThreadPoolExecutor(initializer=lambda: «1|2»)" + USE,
    "fields of a validator": PYDANTIC + "V = «'a'|'b'»\nclass A(BaseModel):\n a: int\n b: int\n"
    " @field_validator(V)\n def check(cls, it): return it" + USE,
    "mode of a validator": PYDANTIC + "V = «'before'|'after'»\nclass A(BaseModel):\n a: int\n"
    " @field_validator('a', mode=V)\n def check(cls, it): return it" + USE,
    "computed field": PYDANTIC + "class A(BaseModel):\n «|@computed_field»\n @property\n"
    " def b(self) -> int: return 1" + USE,
    "pattern": PYDANTIC + "V = «'a'|'b'»\nclass A(BaseModel): a: str = Field(pattern=V)" + USE,
    "other setting": PYDANTIC + "V = «True|False»\nclass A(BaseModel):\n"
    " a: Annotated[int, Field(gt=0)] = Field(1, validate_default=V)\n"
    " b: list[HttpUrl] = Field([], alias='c', max_length=2)\n c: SecretStr | None = None\n"
    " d: int = Field(validation_alias=AliasChoices('e', AliasPath('f', 0)))\n"
    " f: SkipValidation[int]\n g: SecretStr = SecretStr('')\n"
    " _e: int = PrivateAttr(1)\n model_config = ConfigDict(extra='forbid')" + USE,
    "generic model": PYDANTIC + "T = TypeVar('T')\nclass B(BaseModel, Generic[T]): a: T\n"
    "A = B[«int|str»]" + USE,
    "special attribute": "V = «1|2»\nclass A: __tablename__ = V" + USE,
    "attribute of a member": "V = «1|2»\nclass A(enum.Enum):\n B = ('b', V)\n"
    " def __new__(cls, name, price):\n  it = object.__new__(cls)\n"
    "  it._value_, it.price = name, price\n  return it" + USE,
    "enums": "class B(enum.IntFlag): C = enum.auto()\nclass C(str, enum.Enum): D = 'd'\n"
    "class A(enum.IntEnum): B = «1|2»\nA = (A, B, C)" + USE,
    "flag of a field": "V = «True|False»\n@dataclass\nclass A: a: int = field(repr=V)" + USE,
    "flag of a dataclass": "V = «True|False»\n@dataclass(order=V, slots=True)\n"
    "class A: a: list[int] = field(default_factory=list)" + USE,
    "made dataclass": "A = dataclasses.make_dataclass('A', [('a', int, «1|2»)])" + USE,
    "total": "V = «True|False»\nclass A(TypedDict, total=V): a: int" + USE,
    "order of a TypedDict": "class A(TypedDict): «a: int; b: int|b: int; a: int»" + USE,
    "other bases": "T = TypeVar('T')\nclass P(Protocol[T]):\n def a(self) -> T: ...\n"
    "class N(NamedTuple): a: int = «1|2»\nclass E(Exception): pass\nA = (P, N, E)" + USE,
    "library's class decorator": "@library.table(«'a'|'b'»)\nclass A: pass" + USE,
    "setting of a library's decorator": "V = «1|2»\n@library.table(V)\nclass A: pass" + USE,
    "class in a function": "class B: a: «int|str»\ndef A():\n class C: b: 'list[B]'" + USE,
    "attribute of a tool": "f = tool(pure=True)(lambda: f.b)\nf.b = «1|2»",
    "table of modules": "import pkg\nA = [pkg]" + KEYED + "\n# pkg/__init__.py\nB = «1|2»",
    "private alias": "import json\nV = json.«load|loads»\nclass A: _parse = staticmethod(V)" + USE,
    "submodule of a package": "import pkg as A" + USE + "\n# pkg/__init__.py\nfrom . import text\n"
    "# pkg/text.py\nB = «1|2»",
    "named submodule": "import pkg.text\n@tool(pure=True)\ndef f():\n import pkg\n"
    " return pkg.text.B\n# pkg/__init__.py\n# pkg/text.py\nB = «1|2»",
    "version of a module": "@tool(pure=True)\ndef f():\n import pkg\n return pkg.__version__\n"
    "# pkg/__init__.py\n__version__ = «1|2»",
    "key that is filled later": "A = {}\n@tool(pure=True, key=A)\ndef f(): return A\nA[1] = «1|2»",
    "key of another tool": "B = {}\n@tool(pure=True, key=B)\ndef A(): return B\nB[1] = «1|2»" + USE,
    "wrapper of a tool with a key": SCALED + "@tool(pure=True, key=None)\n@scaled(«1|2»)\n"
    "def f(): return 1",
    "captured partial": "def make(A): return tool(pure=True, key=None)(lambda: A())\n"
    "f = make(functools.partial(lambda it: «1|2», 0))",
    "table of functions": "A = {'a': [lambda: «1|2»]}" + KEYED,
    "list of instances": "class B:\n def run(self): return «1|2»\nA = [B()]" + KEYED,
    "library's object": "A = library.Agent(lambda: «1|2»)" + KEYED,
    "vectorize": "import numpy\nA = numpy.vectorize(lambda it: «1|2»)" + KEYED,
    "frompyfunc": "import numpy\nA = numpy.frompyfunc(lambda it: «1|2», 1, 1)" + USE,
    "method of a ufunc": "import numpy\nA = numpy.«add|maximum».reduce" + USE,
    "two wrappers": "@contextlib.contextmanager\n@functools.cache\ndef A(): yield «1|2»" + USE,
    "annotation": "def A(a: typing.Any, b: «int|list[str]» | None, c: 'Absent'): pass" + USE,
    "alias in an annotation": "B = Literal[«1|2»]\ndef A(a: 'B'): '''a\n  b'''" + USE,
    "class in an annotation": "class B: a: «int|str»\ndef A(a: B): pass" + USE,
    "name of a function": "def «b|c»(): pass\nA = («b|c»,)" + USE,
    "assigned docstring": "def A(): pass\nA.__doc__ = «'a'|'b'»" + USE,
    "dispatch": "A = functools.singledispatch(lambda it: 0)\n"
    "A.register(«int|float», lambda it: 1)" + USE,
    "setting of a library": "library.url = «'a'|'b'»\nf = tool(pure=True)(lambda: library.url)",
    "variable in a query": "V = «1|2»\ndef A(frame): return frame.query('x > @V')" + USE,
    "query in a constant": "V, Q = «1|2», 'x > @V'\ndef A(frame): return frame.eval(Q)" + USE,
    "name of pydantic's": "V = «1|2»\nclass A: model_config = V" + USE,
    "module of a tool with a version": "from «pkg|pkg.text» import A" + USE + "\n"
    "# pkg/__init__.py\n" + VERSIONED + "# pkg/text.py\n" + VERSIONED,
    "default of an attribute": "V = «None|1»\nclass A:\n b = V\n def c(self): self.b = 2" + USE,
    "name like a secret": "A = 'hf_wikitext_103_«train|valid»_split'" + USE,
    "state of a Decimal": "import decimal\nclass B(decimal.Decimal): pass\nA = B(1)\nA.b = «1|2»"
    + USE,
    "order of a key": "f = tool(pure=True, key=[{«'a': 1, 'b': 2|'b': 2, 'a': 1»}])(lambda: 1)",
    "order in a versioned key": "@tool(pure=True, version=1, key={«1: 1, 2: 2|2: 2, 1: 1»})\n"
    "def f(): pass",
    "lambda with a version": "f = tool(pure=True, version=1)(lambda: «1|2»)",
    "wrapper without wraps": "def timed(inner):\n def wrapper(): return inner()\n return wrapper\n"
    "def «a|b»(): pass\nf = tool(pure=True, version=1, key=None)(timed(«a|b»))",
    "annotation of an inner function": "class B: a = «1|2»\ndef A():\n def b(c: 'B'): pass" + USE,
    "constant in such an annotation": "V = «1|2»\ndef A():\n def b(c: 'Annotated[int, V]'): pass"
    + USE,
    "text in a local class": "class B: a = «1|2»\ndef A():\n class C: b: list['B']" + USE,
    "text in an alias": "A = list['B']\nB = typing.Optional['C'] | A\nclass C: a = «1|2»" + USE,
    "attribute of a cache": "B = functools.cache(lambda: 1)\nB.text = «1|2»\n"
    "def A(): return [it.text for it in (B,)], B.cache_info()" + USE,
    "attribute of a dispatcher": "B = functools.singledispatch(lambda it: 1)\nB.text = «1|2»\n"
    "def A(): return B.text, B.register" + USE,
    "special attribute of a function": "def A(): pass\nA.__prompt__ = «1|2»" + USE,
    "setting in a submodule": "library.config.B = «1|2»\ndef A(): return library.config.B" + USE,
    "function in a decorator": "@library.aggregate(library.«even|odd»)\ndef A(): pass" + USE,
    "function in a closure": "A = library.negate(library.«even|odd»)" + USE,
    "order of a module": "import pkg as A" + USE + "\n# pkg/__init__.py\n«a = b|b = a» = 1",
    "docstring of a module": "import pkg as A" + USE + "\n# pkg/__init__.py\n'«a|b»'",
    "docstring of an enum": "class A(enum.Enum):\n 'An enumeration of «a|b».'\n B = 1" + USE,
    "lines of a docstring": "def A(): pass\nA.__doc__ = 'a« |\\n»b'" + USE,
    "subclass of property": "class B(property):\n def __get__(*_): return «1|2»\n"
    "class A: b = B(len)" + USE,
    "state of a property": "class B(property): pass\nclass A: b = B(len)\nA.b.unit = «1|2»" + USE,
    "order of a partial": "A = functools.partial(dict, «a=1, b=2|b=2, a=1»)" + USE,
    "order of a made class": "A = TypedDict('A', dict.fromkeys(«'ab'|'ba'», int))" + USE,
    "sentinel": "B, C = object(), object()\nV = «B|C»\ndef A(): return V is B" + USE,
    "type parameter": "T = TypeVar('T', bound=«int|str»)\nclass A(Generic[T]): pass" + USE,
    "name of a new type": "A = typing.NewType(«'B'|'C'», int)" + USE,
    "type of an InitVar": "V = «int|str»\n@dataclass\nclass A:\n _: dataclasses.KW_ONLY\n"
    " a: dataclasses.InitVar[V]" + USE,
    "inner constraint": PYDANTIC + "V = condecimal(max_digits=«1|2»)\n"
    "class A(BaseModel): a: list[V | Json[int]]" + USE,
    "type of a callback": "V = «int|str»\nclass A: a: collections.abc.Callable[[V], int]" + USE,
    "sentinel for others": "B, C = object(), object()\nA = «B|C»" + USE,
}
KEPT = {
    "secret in a statement": "@library.hide(api_key='«a|b»')\ndef A(): pass" + USE,
    "size of a semaphore": "A = threading.Semaphore(«1|2»)" + USE,
    "wrapped tool with a version": "def b(): return «1|2»\n"
    "A = functools.partial(tool(version=1)(b))" + USE,
    "global with the name of a parameter": "b = «1|2»\ndef A(b): return b" + USE,
    "way to a constant": "A = «2|1 + 1»" + USE,
    "size of a cache": "V = «1|2»\n@functools.lru_cache(V)\ndef A(): pass" + USE,
    "method with a version": "class A:\n @tool(version=1)\n def b(_): return «1|2»" + USE,
    "set-up of an unused library": "library.set_option(«1|2»)\nA = 1" + USE,
    "word in a prompt": "text = «1|2»\ndef A(): return 'Rate [1-5] this text'" + USE,
    "order of a shared key": "B = {«'a': 1, 'b': 2|'b': 2, 'a': 1»}\n"
    "f = tool(pure=True, version=1, identity='a', key=B)(lambda: 1)",
    "named lambda with a version": "f = tool(pure=True, version=1, name='a')(lambda: «1|2»)",
    "text like a constant's name": "V = «1|2»\ndef A(): return 'V'" + USE,
    "unnamed attribute of a cache": "A = functools.cache(lambda: 1)\nA.calls = [«1|2»]" + USE,
    "secret in a class": "class A: token = 'sk-«a|b»0123456789abcdef', 1" + USE,
    "comment in a class": "class A:\n # «a|b»\n b = 1" + USE,
    "cached instances": "class B: pass\nA = {«|1: B()»}\n"
    "f = tool(pure=True, key=None)(lambda: A or B())",
    "singleton": "class A:\n b = None\n @classmethod\n def c(cls): cls.b = cls()\n«|A.c()»" + KEYED,
    "unused submodule": "import pkg as A«|, pkg.text»" + USE + "\n# pkg/__init__.py\n# pkg/text.py",
    "captured value": "def make(A): return tool(pure=True, key=None)(lambda: A)\nf = make(«1|2»)",
    "absent library": "@tool(pure=True)\ndef f():\n import os, sys, absent\n"
    " return os.path, sys.stderr",
    "mutable behind an annotation": "B = {}\nclass C:\n def b(self): return B\n"
    "def A(a: C): pass" + USE,
}
# These edits count, except on a tape.
LOCAL = [
    "A = 'hf_AutoModelFor«Causal|Masked»LM'" + USE,
    "setattr(library.Step, 'b', lambda _: «1|2»)\nA = lambda: library.Agent().tools[0].b()" + USE,
    "@library.register\nclass B: b = «1|2»\nA = library.even" + KEYED,
    "import abc\nclass A(abc.ABC): pass\nA.register(«int|str»)" + USE,
    "A = contextvars.ContextVar('a', default=lambda: «1|2»)" + KEYED,
    "A = 'http://127.0.0.1:1/proxy/a.aHR0cDovL2«E|I»/openai/v1'" + USE,
    "A = 'Bearer «None|sk-0123456789abcdef»'" + USE,
    "class B: b = «1|2»\nb = B()\ndef A():\n global b\n b = b" + KEYED,
    "«|library.even = lambda it: 1»\ndef A():\n from library import even" + USE,
    "PAD_TOKEN = «None|''»\ndef A(): return PAD_TOKEN" + USE,
    "«|library.even = lambda it: 1»\ndef A(): return library.even(1)" + USE,
    "library.config.b = lambda: «1|2»\ndef A(): return library.config.b()" + USE,
    (
        "@dataclass\nclass B: pass\nb = B()\nb._token = 'ghp_' + «'a'|'b'» * 36\n"
        "f = tool(pure=True, key=b)(lambda: 1)"
    ),
]
WARNED = [
    ("parse_args", "A = lambda parser: parser.parse_args()" + USE),
    (
        "the effect of c.set_option",
        "def b():\n import library as c\n c.set_option(1)\ndef A(a: library.Step): pass" + USE,
    ),
    ("the effect of library.set_option", "def b(): library.set_option(1)\nA = library.even" + USE),
    ("the effect of library.Step.b", "library.Step.b = 1\nA = library.Step" + USE),
    ("C", "C = [1]\nclass A: b = C[0]\ndel A.b" + USE),
    ("pickle.loads", "import pickle\ndef A(a): return pickle.loads(a)" + USE),
    ("library.options", "library.options = library.Step(1)\nA = lambda: library.options.a" + USE),
    ("B", "B = {}\nclass C:\n def c(self): return B\ndef A(c: C): A.__annotations__" + USE),
    ("B", "class DataFrame: pass\nB = DataFrame()\ndef A(db): db.sql('select a from B')" + USE),
    ("A.a", "B = Annotated[int, library.Step(1)]\nclass A(TypedDict): a: list[B]" + USE),
    ("A", "import operator\nA = list[Annotated[int, operator.itemgetter(1)]]" + USE),
    ("B", "B = {}\nclass A:\n def b(self): return B\n@tool(pure=True)\ndef f() -> A: return A()"),
    ("B", "B = []\n@dataclass\nclass A: a: list = field(default_factory=lambda: B)" + USE),
    ("B", "B = {}\nb = lambda: B\nc = lambda: b()\nA = (tool(b), lambda: (lambda: c)())" + USE),
    ("os.environ", "@tool(pure=True)\ndef f():\n import os\n return os.environ['A']"),
    ("os.environ", "@tool(pure=True)\ndef f(a):\n import os as b; return a, lambda: b.environ"),
    ("os.environ", "@tool(pure=True)\ndef f(a):\n import os.path; os.environ.get(a)"),
    ("os.getenv", "@tool(pure=True)\ndef f():\n from os import getenv\n return getenv('A')"),
    ("sys.path", "import sys\n@tool(pure=True)\ndef f():\n sys.path.insert(0, 'a')\n import b"),
    ("A", "from importlib import import_module as A" + USE),
    ("A", "class A(library.BaseSettings): pass" + USE),
    ("A", "A = threading.local()" + USE),
    ("A", "A = threading.Event()" + USE),
    ("A", "import string\nclass A(enum.Enum): B = string.Template('b')" + USE),
    ("A.b", "class A:\n b = None\ndef c(): A.b = A()\nf = tool(pure=True)(c)"),
    ("the cache of A", "b = tool(lambda call: 1)\n@functools.cache\ndef A(): return b()" + USE),
    ("A", "A = contextvars.ContextVar('a')" + USE),
    ("A", "A = collections.deque().pop" + USE),
    ("__subclasses__", "class A: pass\nf = tool(pure=True)(lambda: A.__subclasses__())"),
]
# The second text runs after the first call, as a later cell of a notebook does.
CHANGED = [
    ("def A(): pass" + USE, "A.__doc__ = 'a'"),
    ("def A(*, b=1): pass" + USE, "A.__kwdefaults__['b'] = 2"),
    ("A = functools.partial(dict)" + USE, "A.keywords['b'] = 2"),
    ("A = {}" + KEYED, "A['a'] = lambda: 1"),
    ("A = {'a': lambda: 1}" + KEYED, "A['a'] = lambda: 2"),
    ("class B(property): pass\nclass A: b = B(len)\nA.b.unit = 1" + USE, "del A.b.unit"),
    ("class B(property): pass\nclass A: b = B(len)\nA.b.unit = 1" + USE, "A.b.unit = 2"),
    ("import pkg as A" + USE + "\n# pkg/__init__.py", "A.b = 1"),
    ("def A(): pass" + USE, "A.b = 1"),
    (
        "A = functools.singledispatch(lambda it: 0)\nA.register(int, lambda it: 1)" + USE,
        "A.register(int, lambda it: 2)",
    ),
    ("B = []\n@dataclass\nclass A: a: list = field(default_factory=B.copy)" + USE, "B.append(1)"),
    (PYDANTIC + "B = []\nclass A(BaseModel): a: list = B" + USE, "B.append(1)"),
    ("B = functools.cache(lambda: 1)\ndef A(): return B.text" + USE, "B.text = 1"),
    ("class A(enum.Enum): B = {'b': []}" + USE, "A.B.value['b'].append(1)"),
]


def key_of(source: str, side: int = 1, is_taped: bool = True) -> tuple[object, list[str]]:
    """The key of the tool `f`, and the names in its warning."""
    source = re.sub("«(.*?)[|](.*?)»", lambda it: it[side], source)
    parts = ["edited.py", *re.split(r"^# (\S+\.py)$", HEAD + source, flags=re.MULTILINE)]
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    for name in ("edited", "library", "pkg", "pkg.text"):
        sys.modules.pop(name, None)
    importlib.invalidate_caches()
    identity = importlib.import_module("edited").f.__evalmesh_tool__.identity
    code = identity.code()
    unfollowed = code.unfollowed if code and not identity.given.has_key else []
    return (identity.text(is_taped), identity.keys), unfollowed


@pytest.fixture(autouse=True)
def _project(monkeypatch, tmp_path):
    Path("site-packages").mkdir()
    Path("site-packages/library.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    sys.modules.pop("library", None)


@pytest.mark.parametrize("name", [*FOLLOWED, *KEPT])
def test_an_edit_changes_the_key_if_it_can_change_the_result(name):
    source = (FOLLOWED | KEPT)[name]
    (old, warned), (new, _), (again, _) = (key_of(source, side) for side in (1, 2, 1))
    assert (old != new, again, warned) == (name in FOLLOWED, old, [])


@pytest.mark.parametrize("source", LOCAL)
def test_what_differs_in_a_replay_counts_only_without_a_tape(source):
    assert key_of(source, 1) == key_of(source, 2)
    assert key_of(source, 1, is_taped=False) != key_of(source, 2, is_taped=False)


@pytest.mark.parametrize(("source", "change"), CHANGED)
def test_a_change_in_a_running_process_changes_the_key(source, change):
    (old, _), _ = key_of(source)
    names = vars(sys.modules["edited"])
    exec(change, names)  # noqa: S102 (the text is the test's own)
    assert names["f"].__evalmesh_tool__.identity.text(is_taped=True) != old


@pytest.mark.parametrize(("name", "source"), WARNED)
def test_what_is_left_out_is_named(name, source):
    assert key_of(source)[1] == [name]
