#!/usr/bin/env python3
"""Times a matrix product from Python: a miss and a hit of evalmesh, and wgpu-py.

    pip install numpy wgpu ./clients/python
    benches/python_gpu.py target/release/evalmesh [ROUNDS] [SIDE]

Exactly one Vulkan driver must be visible, so that both sides use it: set VK_DRIVER_FILES. Each time
is from numpy arrays to a numpy array, with a compiled shader. wgpu-py also keeps its buffers.
"""

import importlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import evalmesh
import numpy as np
from numpy.typing import NDArray

# Imported by name, since the type checker's environment does not have it.
wgpu = importlib.import_module("wgpu")

Matrix = NDArray[np.float32]
Multiply = Callable[[Matrix, Matrix], Matrix]

HEAD = """
@group(0) @binding(0) var<storage, read> a: array<f32>;
@group(0) @binding(1) var<storage, read> b: array<f32>;
@group(0) @binding(2) var<storage, read_write> c: array<f32>;
var<workgroup> left: array<f32, 256>;
var<workgroup> right: array<f32, 256>;
@compute @workgroup_size(16, 16)
fn main(@builtin(global_invocation_id) id: vec3u, @builtin(local_invocation_id) at: vec3u) {
    var sum = 0.0;
"""
LOOPS = {
    "plain": "for (var k = 0u; k < N; k++) { sum += a[id.y * N + k] * b[k * N + id.x]; }",
    "tiled": """for (var tile = 0u; tile < N; tile += 16u) {
        left[at.y * 16u + at.x] = a[id.y * N + tile + at.x];
        right[at.y * 16u + at.x] = b[(tile + at.y) * N + id.x];
        workgroupBarrier();
        for (var k = 0u; k < 16u; k++) { sum += left[at.y * 16u + k] * right[k * 16u + at.x]; }
        workgroupBarrier();
    }""",
}


def with_wgpu(device: Any, shader: str, side: int) -> Multiply:
    """A function that multiplies two matrices."""
    stage = {"module": device.create_shader_module(code=shader), "entry_point": "main"}
    pipeline = device.create_compute_pipeline(layout="auto", compute=stage)
    usage = wgpu.BufferUsage.STORAGE | wgpu.BufferUsage.COPY_SRC | wgpu.BufferUsage.COPY_DST
    buffers = [device.create_buffer(size=side * side * 4, usage=usage) for _ in "abc"]
    entries = [{"binding": n, "resource": {"buffer": it}} for n, it in enumerate(buffers)]
    group = device.create_bind_group(layout=pipeline.get_bind_group_layout(0), entries=entries)

    def multiply(a: Matrix, b: Matrix) -> Matrix:
        device.queue.write_buffer(buffers[0], 0, a)
        device.queue.write_buffer(buffers[1], 0, b)
        encoder = device.create_command_encoder()
        work = encoder.begin_compute_pass()
        work.set_pipeline(pipeline)
        work.set_bind_group(0, group)
        work.dispatch_workgroups(side // 16, side // 16)
        work.end()
        device.queue.submit([encoder.finish()])
        return np.frombuffer(device.queue.read_buffer(buffers[2]), np.float32).reshape(a.shape)

    return multiply


def with_evalmesh(shader: str, is_miss: bool) -> Multiply:
    def multiply(a: Matrix, b: Matrix) -> Matrix:
        result = evalmesh.gpu(shader, {"a": a, "b": b}, {"c": a.shape}, device_class="device")
        assert (result.origin == "computed") == is_miss, result.origin
        return result["c"]

    return multiply


def medians(ways: list[Multiply], rounds: int, side: int) -> list[float]:
    """The milliseconds of each way. They take turns, and the first round is not counted."""
    random = np.random.default_rng(1)
    times: list[list[float]] = [[] for _ in ways]
    for _ in range(rounds + 1):
        a, b = random.integers(0, 16, (2, side, side)).astype(np.float32)
        # Not `@`, whose threads would go on spinning while the others are timed.
        expected = np.einsum("ik,kj->ij", a, b)
        for multiply, taken in zip(ways, times, strict=True):
            start = time.perf_counter()
            product = multiply(a, b)
            taken.append((time.perf_counter() - start) * 1000)
            assert np.array_equal(product, expected)
    return [statistics.median(taken[1:]) for taken in times]


def main(program: str, rounds: int = 7, side: int = 1024) -> None:
    adapters = [
        it for it in wgpu.gpu.enumerate_adapters_sync() if it.info["backend_type"] == "Vulkan"
    ]
    if len(adapters) != 1:
        sys.exit(f"there are {len(adapters)} Vulkan devices; choose one with VK_DRIVER_FILES")
    device = adapters[0].request_device_sync()
    print(f"{side} x {side}, {adapters[0].summary}, wgpu-py {wgpu.__version__}, {rounds} rounds")
    with tempfile.TemporaryDirectory() as data:
        os.environ.pop("EVALMESH_API_URL", None)
        os.environ.update(EVALMESH=program, EVALMESH_DATA=data)
        os.environ.update(EVALMESH_LISTEN="127.0.0.1:0", EVALMESH_MDNS="false")
        try:
            for name, loop in LOOPS.items():
                shader = f"const N = {side}u; {HEAD} {loop} c[id.y * N + id.x] = sum; }}"
                ours = [with_evalmesh(shader, is_miss) for is_miss in (True, False)]
                bare, miss, hit = medians([with_wgpu(device, shader, side), *ours], rounds, side)
                print(
                    f"{name}: wgpu-py {bare:.0f} ms, miss {miss:.0f} ms ({miss / bare:.2f} x), "
                    f"hit {hit:.1f} ms"
                )
        finally:
            subprocess.run([program, "stop"], capture_output=True, check=False)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(os.path.abspath(sys.argv[1]), *map(int, sys.argv[2:]))
