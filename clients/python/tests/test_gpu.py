"""Shaders on arrays, from Python and from the command line, compared with numpy."""

import asyncio
import io
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from support import PROGRAM, evalmesh_command

import evalmesh

ROOT = Path(__file__).parents[3]
DRIVERS = ROOT / "target/drivers"
ID = "@builtin(global_invocation_id) id: vec3u"
MATRIX = np.arange(24, dtype=np.float32).reshape(2, 3, 4)
LAYOUTS = [MATRIX, np.asfortranarray(MATRIX), MATRIX.astype(">f4"), MATRIX[::-1, :, ::2]]

pytestmark = pytest.mark.skipif(
    not DRIVERS.exists() and not os.environ.get("EVALMESH_NO_SKIP"), reason="run tests/drivers.sh"
)


def shader(x="array<f32>", y="array<f32>", body="y[id.x] = x[id.x] * 2;", more="", size="8"):
    return f"""enable f16;
        @group(0) @binding(0) var<storage, read> x: {x};
        @group(0) @binding(1) var<storage, read_write> y: {y};
        @compute @workgroup_size({size}) fn main({ID}) {{ {body} }}
        {more}"""


def start_with_gpu(data, driver):
    settings = {"DATA": data, "GPU": "true", "LISTEN": "127.0.0.1:0", "MDNS": "false"}
    env = {f"EVALMESH_{name}": value for name, value in settings.items()}
    env |= {"VK_DRIVER_FILES": f"{DRIVERS}/{driver}.json", "LD_LIBRARY_PATH": f"{DRIVERS}/lib"}
    for command in ("api", "devices"):
        subprocess.run([PROGRAM, command], env=env, capture_output=True, check=True)


@pytest.fixture(scope="module")
def _server(tmp_path_factory):
    data = str(tmp_path_factory.mktemp("gpu"))
    start_with_gpu(data, "lavapipe")
    yield data
    evalmesh_command("stop", "--data", data)


@pytest.fixture(autouse=True)
def _gpu(_clean, _server, monkeypatch):
    monkeypatch.setenv("EVALMESH_DATA", _server)


def same(found, expected):
    np.testing.assert_array_equal(found, expected, strict=True)


def command(line, stdin=b"", status=0):
    done = subprocess.run([PROGRAM, *line.split()], input=stdin, capture_output=True, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr.decode() if status else done.stdout


def test_the_layout_of_an_array_changes_neither_the_result_nor_its_id():
    results = [evalmesh.gpu(shader(), {"x": x}, {"y": "x"}) for x in LAYOUTS]
    for x, result in zip(LAYOUTS, results, strict=True):
        same(result["y"], x * 2)
        assert result["y"].flags.writeable
    assert results[0].id == results[1].id == results[2].id != results[3].id


def test_the_python_of_the_guide_runs(capsys):
    guide = (ROOT / "docs/guides/gpu.md").read_text()
    Path("double.wgsl").write_text(re.search("file:double.wgsl\n(.*?)```", guide, re.DOTALL)[1])
    Path("guide.py").write_text(re.search("```python\n(.*?)```", guide, re.DOTALL)[1])
    runpy.run_path("guide.py")
    assert "[ 6,  8, 10]" in capsys.readouterr().out


def test_structures_matrices_and_halves_are_padded_as_the_shader_expects():
    types = """struct Body { mass: f16, at: vec3f, tag: i32 }
        struct World { count: u32, bodies: array<Body> }
        struct Move { add: i32, turn: mat3x3f, by: f16 }"""
    body = """let it = y.bodies[id.x];
        y.bodies[id.x] = Body(it.mass * x.by, x.turn * it.at, it.tag + x.add + i32(y.count));"""
    bodies = np.zeros(11, [("tag", ">i4"), ("at", "f4", 3), ("mass", "f2")])
    bodies["tag"] = bodies["mass"] = range(11)
    bodies["at"] = np.arange(33).reshape(11, 3)
    turn = np.arange(9, dtype=np.float32).reshape(3, 3)
    inputs = {"x": {"add": -7, "turn": turn, "by": 0.5}, "y": {"count": 2, "bodies": bodies}}
    text = shader("Move", "World", body, types).replace("storage, read>", "uniform>")
    result = evalmesh.gpu(text, inputs)
    same(result["y.bodies.at"], bodies["at"] @ turn)
    same(result["y.bodies.mass"], bodies["mass"] / 2)
    same(result["y.bodies.tag"], bodies["tag"] - 5)
    same(result["y.count"], np.uint32(2))


def test_core_wgsl_runs():
    halves = np.float16([1.5, -3, 100])
    same(evalmesh.gpu(shader("array<f16>", "array<f16>"), {"x": halves}, {"y": 3})["y"], halves * 2)
    packed = shader("array<u32>", "array<vec2f>", "y[id.x] = unpack2x16float(x[id.x]);")
    result = evalmesh.gpu(packed, {"x": halves[:2].view(np.uint32)}, {"y": "x"})
    same(result["y"], np.float32([[1.5, -3]]))
    others = """@id(3) override side = 4; override by: i32 = side + 1; const GREY: f32 = 0.5;
        @group(0) @binding(0) var picture: texture_2d<f32>;
        @fragment fn paint() -> @location(0) vec4f {
            return textureLoad(picture, vec2u(), 0) * dpdx(GREY);
        }"""
    text = shader("array<i32>", "array<i32>", "y[id.x] = x[id.x] * by;", others, "side")
    result = evalmesh.gpu(text, {"x": range(9)}, {"y": 9}, device_class="portable")
    same(result["y"], np.arange(9, dtype=np.int32) * 5)


@pytest.mark.parametrize("shape", [(1, 2, 131_074), (1, 65_537, 2), (65_537, 1, 2)])
def test_a_dispatch_beyond_65535_workgroups_has_the_builtins_of_a_whole_one(shape):
    text = f"""@group(0) @binding(0) var<storage, read_write> y: array<array<vec4u, 2>>;
        struct Ids {{ {ID}, @builtin(local_invocation_index) local: u32 }}
        @compute @workgroup_size(2)
        fn main(it: Ids, @builtin(workgroup_id) group: vec3u, @builtin(num_workgroups) n: vec3u) {{
            let at = (it.id.z * n.y + it.id.y) * n.x * 2 + it.id.x;
            y[at] = array(vec4(group, it.local), vec4(n, 0));
        }}"""
    found = evalmesh.gpu(text, outputs={"y": (*shape, 2, 4)}, grid=shape[::-1])["y"]
    z, y, x = np.indices(shape, np.uint32)
    same(found[..., 0, :], np.stack([x // 2, y, z, x % 2], -1))
    assert (found[..., 1, :] == [shape[2] // 2, shape[1], shape[0], 0]).all()


def test_a_race_between_the_parts_of_a_large_dispatch_is_found():
    text = shader("u32", "u32", "if (id.x % 65535 == 0) { y = id.x + x; }", size="1")
    assert evalmesh.gpu(text, {"x": 7}, grid=65_535)["y"] == 7
    with pytest.raises(evalmesh.Error, match="race"):
        evalmesh.gpu(text, {"x": 7}, grid=65_536)


@pytest.mark.parametrize(
    ("inputs", "outputs", "message"),
    [
        ({"x": np.zeros(3)}, {"y": 3}, "`x`: it is float64.*float32.*line 2"),
        ({"z": MATRIX}, {"y": 3}, "`z`: .* has `x` in line 2, `y` in line 3"),
        ({"x": MATRIX}, {}, "`y`: .*shape.*line 3"),
        ({"x": MATRIX}, {"y": (2**40, 2**40)}, "`y`: it has more than"),
        ({"x": np.ma.masked_less(MATRIX, 1)}, {"y": 3}, "`x` has masked"),
        ({"x": [np.ma.masked_less(MATRIX, 1)]}, {"y": 3}, "`x` has masked"),
        ({"x": [np.zeros(3)]}, {"y": 3}, "`x`: it is float64"),
        ({"x": [np.float32([1]), [2]]}, {"y": 3}, "`x` mixes"),
        ({"x": {"a": 1}, "x.a": 2}, {"y": 3}, "`x.a` is given twice"),
        *[({"x": MATRIX}, {"y": shape}, "`y` needs whole") for shape in (None, True, 2**64)],
    ],
)
def test_a_mistake_is_named(inputs, outputs, message):
    with pytest.raises(evalmesh.Error, match=message) as raised:
        evalmesh.gpu(shader(), inputs, outputs)
    assert raised.value.kind == "invalid"


def test_an_async_map_keeps_the_order_and_goes_on_after_an_error():
    async def main():
        inputs = ({"x": x} for x in ([1], [], "text", [3]))
        results = [it async for it in evalmesh.agpu_map(shader(), inputs, {"y": "x"}, jobs=2)]
        return [*results, await evalmesh.agpu(shader(), {"x": [4]}, {"y": 1}, on="here")]

    found = [it["y"][0] if isinstance(it, dict) else it.kind for it in asyncio.run(main())]
    assert found == [2, "invalid", "invalid", 6, 8]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_command_line_maps_over_npy_files_with_text_from_windows(encoding):
    manifest = """shader = "k.wgsl"
        class = "device"
        binding = [
            { binding = 0, name = "x", kind = "input" },
            { binding = 1, name = "y", kind = "output", like = "x" },
        ]
        stage = [{ dispatch = [{ entry = "main", cover = "x" }] }]"""
    Path("k.toml").write_text(manifest, encoding, newline="\r\n")
    Path("k.wgsl").write_text(shader(), encoding, newline="\r\n")
    for number, x in enumerate(LAYOUTS):
        np.save(f"{number}.npy", x)
    listed = "0\r\n1\r\n2\r\n3\r\n".encode(encoding)
    for out, program in [("a", "k.toml"), ("b", "--class device --bind y=out:x k.wgsl")]:
        assert not command(f"map --file x={{}}.npy --output-dir {out}{{}} {program}", listed)
        for number, x in enumerate(LAYOUTS):
            same(np.load(f"{out}{number}/y.npy"), x * 2)
    same(evalmesh.gpu("k.wgsl", {"x": MATRIX}, {"y": "x"})["y"], MATRIX * 2)


def test_the_command_line_checks_types():
    text = shader("P", body="y[id.x] = x.by * f32(x.n);", more="struct P { n: u32, by: f32 }")
    Path("p.wgsl").write_text(text)
    line = "run --class device --bind x.n=u32:3 --bind x.by=f32:0.5 --bind y=npy:2x9 p.wgsl"
    same(np.load(io.BytesIO(command(line))), np.full((2, 9), 1.5, np.float32))
    Path("k.wgsl").write_text(shader())
    np.save("x.npy", np.zeros(3))
    np.savez("x.npz", MATRIX)
    for value, message in [
        ("u32:4,9", "is u32, but `x` is f32 (`x` is in line 2"),
        ("in:x.npy", "it is float64"),
        ("in:x.npz", ".npz archive"),
        ("f32:4,9", "--class device"),
    ]:
        assert message in command(f"run --bind 0={value} --bind 1=out:8 k.wgsl", status=125)


@pytest.mark.parametrize(
    ("x", "y", "options", "message"),
    [
        ("u32", "Fixed", "x=u32:1", "give a `grid`"),
        ("Fixed", "array<u32>", "x=u32:1,2,3 --bind y=npy:x", "give a shape"),
        ("array<vec2u>", "array<u32>", "x=u32:1,2 --bind y=out:x", "another size"),
        ("Fixed", "array<u32>", "x=i32:-1,-1,-1", "is i32"),
        ("f32", "array<u32>", "x=f32:1e40", "not a valid f32"),
        ("u32", "array<u32>", "x=u32:1,2", "has 8 bytes"),
        ("u32", "array<u32, 1>", "x=u32:1 --bind y=out:8", "has 8 bytes"),
        ("u32", "Aligned", "x=u32:1 --bind y=npy:2", "at least 4"),
        ("u32", "array<u32>", "0=u32:7 --bind 0=u32:8 --bind 1=npy:1", "twice"),
        ("u32", "array<u32>", "x=in:x.csv", "is no array"),
        ("u32", "array<u32>", "y=npy:1 --file x=x.csv", "is no array"),
        ("u32", "array<u32>", "x=in:x.npy", "saved as text"),
    ],
)
def test_an_ambiguous_argument_is_refused(x, y, options, message):
    types = "struct Fixed { n: i32, d: array<u32, 2> } struct Aligned { a: vec4u, d: array<u32> }"
    body = "y[id.x] = 1;" if y.startswith("array") else "y.d[id.x] = 1;"
    Path("k.wgsl").write_text(shader(x, y, body, types))
    Path("x.csv").write_text("1,23")
    Path("x.npy").write_text("ôNUMPY", "utf-16")
    line = [PROGRAM, "run", "--bind", *options.split(), "k.wgsl"]
    done = subprocess.run(line, input="", capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert message in done.stderr


def test_plain_numbers_round_to_the_nearest_half():
    x = [1 + 2**-11 + 2**-40, 1 + 2**-11, 2**-25 + 2**-60, 65519.999, -np.inf, 0]
    text = shader("array<f16>", "array<f16>", "y[id.x] = x[id.x];")
    same(evalmesh.gpu(text, {"x": x}, {"y": "x"})["y"], np.float16(x))


def test_members_and_raw_bytes_come_back_whole():
    types = "struct P { p: vec4u } override N /* 0=off */ : u32 = 3;"
    text = shader("u32", "array<P>", "y[id.x].p = vec4u(N);", types)
    same(evalmesh.gpu(text, {"x": 1}, {"y": 4})["y.p"], np.full((4, 4), 3, np.uint32))
    types = "struct P { k: u32, d: array<u32> }"
    Path("k.wgsl").write_text(shader("array<u32>", "P", "y.d[id.x] *= y.k + x[1];", types, "1"))
    Path("x").write_bytes(bytes(range(5)))
    np.save("d.npy", np.uint32([1, 2]))
    command("run --bind x=in:x --bind y.k=u32:2 --bind y.d=inout:d.npy --output-dir o k.wgsl")
    same(np.load("o/y.d.npy"), np.uint32([6, 12]))


def test_the_example_blurs_a_folder_on_a_node_without_a_gpu(data, new_data):
    def blur(target):
        example = [sys.executable, ROOT / "examples/python_blur.py", ".", target]
        origins = subprocess.check_output(example, text=True).split()[1::2]
        for name, picture in pictures.items():
            padded = np.pad(picture.astype(float), [(1, 1), (1, 1), (0, 0)], "edge")
            rows = padded[:-2] + 2 * padded[1:-1] + padded[2:]
            expected = (rows[:, :-2] + 2 * rows[:, 1:-1] + rows[:, 2:]) / 16
            same(np.asarray(Image.open(f"{target}/{name}")), expected.round().astype(np.uint8))
        return origins

    random = np.random.default_rng(1)
    # The second one is too large for a single frame between nodes.
    shapes = {"a.png": (13, 5, 3), "b.png": (230, 301, 3)}
    pictures = {name: random.integers(0, 256, shape, np.uint8) for name, shape in shapes.items()}
    for name, picture in pictures.items():
        Image.fromarray(picture).save(name)
    with pytest.raises(evalmesh.Error, match="no member offers one"):
        evalmesh.gpu(shader(), {"x": [1]}, {"y": 1})
    start_with_gpu(server := new_data(), "swiftshader")
    evalmesh_command("join", stdin=evalmesh_command("invite", "--data", server))
    assert blur("first") == ["peer", "peer"]
    Path("k.wgsl").write_text(shader())
    doubled = command("run --class device --bind 0=f32:4 --bind 1=out:4 k.wgsl")
    assert doubled == np.float32(8).tobytes()
    assert command("run --fresh --class device --bind 0=f32:4 --bind 1=out:4 k.wgsl") == doubled
    with pytest.raises(evalmesh.Error, match="has no `f16`"):
        evalmesh.gpu(shader("array<f16>", "array<f16>"), {"x": [1]}, {"y": 1})

    for node in (server, data):
        evalmesh_command("stop", "--data", node)
    assert blur("again") == ["disk", "disk"]


@pytest.mark.parametrize(
    ("declarations", "value", "wrong", "right"),
    [
        ("enable f16; alias P = u32;", "vec2f(bitcast<TEXT>(p)).x", "vec2<f16>", "f32"),
        ("struct A { m: TEXT } struct P { a: A }", "p.a.m[1][1]", "mat2x2f", "mat2x4f"),
        (
            "struct A { @align(32) v: f32 } struct P { a: vec4f, TEXT b: A }",
            "p.b.v",
            "",
            "@align(32)",
        ),
    ],
)
def test_what_the_compiler_would_get_wrong_is_refused(declarations, value, wrong, right):
    text = f"""{declarations}
        @group(0) @binding(0) var<uniform> p: P;
        @group(0) @binding(1) var<storage, read_write> y: f32;
        @compute @workgroup_size(1) fn main() {{ y = {value}; }}"""
    with pytest.raises(evalmesh.Error, match=r"^shader: .*(bitcast|two rows|@align).* in line"):
        evalmesh.gpu(text.replace("TEXT", wrong))
    with pytest.raises(evalmesh.Error, match="it has no input"):
        evalmesh.gpu(text.replace("TEXT", right))


@pytest.mark.parametrize("size", ["vec2u", "vec2f"])
def test_the_dispatch_follows_an_index_with_x_as_the_row(size):
    text = f"""struct P {{ gain: f32, size: {size} }}
        @group(0) @binding(0) var<uniform> p: P;
        @group(0) @binding(1) var<storage, read_write> y: array<u32>;
        @compute @workgroup_size(1) fn main({ID}) {{ y[id.x * u32(p.size.y) + id.y] = id.x; }}"""
    inputs = {"p": {"gain": 1, "size": [3, 7]}}
    for grid in (None, "y"):
        rows = evalmesh.gpu(text, inputs, {"y": (3, 7)}, grid=grid)["y"]
        same(rows, np.indices((3, 7), np.uint32)[0])
    with pytest.raises(evalmesh.Error, match="give a `grid`"):
        evalmesh.gpu(text, inputs, {"y": (7, 3)})


ZEROS = ["vec2i()", "vec2<i32>( /* none */ )", "vec2()", "V()", "vec4i().xy", "S().v[1]"]


@pytest.mark.parametrize("zeros", [*ZEROS, "array<V,\t2>()[0]"])
def test_a_vector_of_zeros_fills_its_part_of_a_constant(zeros):
    body = f"let T = 1; const v = vec4({zeros}, 3, 4); y[id.x] = v.z;"
    text = shader("array<i32>", "array<i32>", body)
    text += "alias V = vec2i; struct T { b: bool, u: u32, h: f16, m: array<mat2x3f, 2> }"
    text += "struct S { t: array<T, 2>, v: array<V, 2> }"
    assert evalmesh.gpu(text, {"x": [0]}, {"y": 1})["y"].tolist() == [3]


def test_a_tool_is_cached_only_with_a_named_device_class():
    calls = []

    @evalmesh.tool(pure=True, version=1, key=None)
    def double(name):
        calls.append(name)
        return evalmesh.gpu(shader(), {"x": [1]}, {"y": 1}, device_class=name)["y"].tolist()

    with pytest.warns(evalmesh.CacheWarning, match="choose a GPU") as warned:
        double("device")
    name = str(warned[-1].message).split('"')[1]
    assert [double(it) for it in ("device", name, name)] == [[2]] * 3
    assert calls == ["device", "device", name]


def test_the_default_stride_covers_all_halves():
    Path("s.wgsl").write_text(shader("array<f16>", "array<f16>"))
    np.ones(64, np.float16).tofile("x")
    doubled = command("run --class device --bind 0=in:x --bind 1=out:128 s.wgsl")
    same(np.frombuffer(doubled, np.float16), np.full(64, 2, np.float16))


def test_a_pointer_to_an_element_is_refused_with_its_line():
    body = "var a: array<f32, 2>; f(&a[1]); y[id.x] = a[1];"
    text = shader(body=body, more="fn f(p: ptr<function, f32>) { *p = 1; }")
    with pytest.raises(evalmesh.Error, match=r"the whole variable.* in line 4"):
        evalmesh.gpu(text, {"x": [1]}, {"y": 1})


def test_a_function_that_gets_the_whole_id_needs_a_grid_of_numbers():
    more = "fn at(p: vec3u) -> u32 { return p.y * 8 + p.x; }"
    text, x = shader(body="y[at(id)] = x[at(id)];", more=more), MATRIX.ravel()
    same(evalmesh.gpu(text, {"x": x}, {"y": "x"}, grid=(8, 3))["y"], x)
    with pytest.raises(evalmesh.Error, match="whole id"):
        evalmesh.gpu(text, {"x": x}, {"y": "x"}, grid="y")


def test_an_axis_that_the_shader_does_not_read_needs_groups():
    text = shader(body="y[id.x] = x[id.x];", size="2, 2")
    with pytest.raises(evalmesh.Error, match="does not read its ids along all"):
        evalmesh.gpu(text, {"x": np.ones((4, 4), "f4")}, {"y": "x"}, grid="y")


@pytest.mark.parametrize(
    "loop",
    [
        "for (; k > 33; k += 4) { n++; if n >= 4 { break; } }",
        "loop { if k <= 33 { break; } continuing { n++; k += 4; break if n >= 4; } }",
        """loop { y = n + x; switch n { case 4 { return; } default {} }
            switch i32(k > 33) { case 0 { return; } default {} } n++; k += 4; }""",
    ],
)
def test_a_portable_loop_ends_when_its_counter_wraps_around(loop):
    text = shader("u32", "u32", f"var n = 0u; var k = 0xffffffffu; {loop} y = n + x;", size="1")
    assert evalmesh.gpu(text, {"x": 0}, grid=1, device_class="portable")["y"] == 1


def test_a_single_number_is_neither_a_grid_nor_a_shape():
    text = shader("u32", "array<u32>", "y[id.x] = x;")
    for shape, grid in [(99, "x"), ("x", 99)]:
        with pytest.raises(evalmesh.Error, match="a single number"):
            evalmesh.gpu(text, {"x": 99}, {"y": shape}, grid=grid)


def test_equal_strides_of_unrelated_factors_need_a_grid():
    text = shader(body="y[id.z * 6 + id.y * u32(x[0]) * 3 + id.x] = 1;")
    for grid in (None, "y"):
        with pytest.raises(evalmesh.Error, match="give a `grid`"):
            evalmesh.gpu(text, {"x": [2]}, {"y": (3, 1, 6)}, grid=grid)


@pytest.mark.parametrize(("name", "why"), [("x.csv", "is no array"), ("x.bin", "it has 8 bytes")])
def test_a_manifest_checks_raw_files_beside_arrays(name, why):
    Path("s.wgsl").write_text(shader("f32", body="y[id.x] = x;"))
    Path(name).write_text("1.0,2.0\n")
    np.save("y", np.zeros(2, np.float32))
    Path("m.toml").write_text(f"""shader = "s.wgsl"
        binding = [{{ binding = 0, name = "x", kind = "input", file = "{name}" }},
            {{ binding = 1, name = "y", kind = "inout", file = "y.npy" }}]
        stage = [{{ dispatch = [{{ entry = "main", cover = "y" }}] }}]""")
    assert why in command("run --class device m.toml", status=125)


@pytest.mark.parametrize(
    ("body", "why"), [("y[0] = x[id.x];", "only the first output"), ("y[id.g] = x[0];", "along x")]
)
def test_a_doubtful_default_for_numbered_buffers_gets_a_warning(body, why):
    Path("s.wgsl").write_text(shader(body=body))
    line = "run --class device --bind 0=f32:1,2 --bind 1=out:4 s.wgsl"
    done = subprocess.run([PROGRAM, *line.split()], capture_output=True, check=True)
    assert why in done.stderr.decode()


def test_a_shader_may_redefine_the_name_of_a_type():
    text = shader(body="y[id.x] = R().o.x + x[0];", more="alias vec3 = vec3f; struct R { o: vec3 }")
    assert evalmesh.gpu(text, {"x": [1]}, {"y": 1})["y"].tolist() == [1]


def squares_by_early_returns(count):
    cases = [f"case {k} {{ return {k * k}; }}" for k in range(count)]
    halves = ["".join(cases[:40]), "".join(cases[40:])]
    exits = "".join(f"switch n {{ {half} default {{}} }}" for half in halves)
    more = f"fn f(n: u32) -> u32 {{ {exits} return 1; }}"
    return shader("array<u32>", "array<u32>", "y[id.x] = f(x[id.x]);", more)


@pytest.mark.parametrize("count", [70, 85])
def test_early_returns_are_right_or_refused_on_lavapipe(count):
    text = squares_by_early_returns(count)
    numbers = np.arange(count, dtype=np.uint32)
    if count == 70:
        same(evalmesh.gpu(text, {"x": numbers}, {"y": "x"})["y"], numbers**2)
    else:
        with pytest.raises(evalmesh.Error, match="counting each early `return`"):
            evalmesh.gpu(text, {"x": numbers}, {"y": "x"})


def test_a_shader_that_is_too_deep_here_goes_to_a_peer(data, new_data):
    start_with_gpu(data, "lavapipe")
    start_with_gpu(server := new_data(), "swiftshader")
    evalmesh_command("join", stdin=evalmesh_command("invite", "--data", server))
    numbers = np.arange(85, dtype=np.uint32)
    result = evalmesh.gpu(squares_by_early_returns(85), {"x": numbers}, {"y": "x"})
    same(result["y"], numbers**2)
    assert result.origin == "peer"


def test_a_dispatch_in_parts_needs_one_of_the_uniforms():
    more = "".join(f"@group(1) @binding({n}) var<uniform> u{n}: f32;" for n in range(12))
    inputs = {"x": [1]} | {f"u{n}": n for n in range(12)}
    text = shader(body="if id.x == 0 { y[0] = x[0] + u11; }", more=more, size="1")
    assert evalmesh.gpu(text, inputs, {"y": 1}, grid=1)["y"].tolist() == [12]
    with pytest.raises(evalmesh.Error, match="uniform buffers.*in pieces.* 13"):
        evalmesh.gpu(text, inputs, {"y": 1}, grid=65_536)


def write_manifest(x, y="like = 'x'"):
    Path("m.toml").write_text(f"""shader = "s.wgsl"
        class = "device"
        binding = [{{ binding = 0, name = "x", kind = "input", {x} }},
            {{ binding = 1, name = "y", kind = "output", {y} }}]
        stage = [{{ dispatch = [{{ entry = "main", cover = "y" }}] }}]""")


def test_a_map_checks_the_type_of_a_long_list():
    Path("s.wgsl").write_text(shader("array<f32>", "array<f32>", more="// {}"))
    write_manifest(f"u32 = {list(range(5000))}")
    done = subprocess.run([PROGRAM, "map", "m.toml", ":::", "a"], capture_output=True, check=False)
    assert b"is u32, but" in done.stderr


def test_a_manifest_takes_an_array_for_an_only_member_and_names_a_key_without_effect():
    Path("s.wgsl").write_text(shader("D", body="y[0] = x.a[1];", more="struct D { a: array<f32> }"))
    np.save("x", np.float32([1, 2]))
    write_manifest("file = 'x.npy'", "bytes = 4, times = 2")
    done = subprocess.run([PROGRAM, "run", "m.toml"], capture_output=True, check=True)
    same(np.load(io.BytesIO(done.stdout)), np.float32([2]))
    assert b"m.toml:4: `times` and `over` have no effect" in done.stderr


def test_more_workgroups_than_a_driver_counts_are_refused():
    with pytest.raises(evalmesh.Error, match="workgroups of a dispatch"):
        evalmesh.gpu(shader(size="1"), {"x": [1]}, {"y": 1}, groups=(2048, 2048, 1024))
