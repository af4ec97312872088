/** Typed arrays on a software GPU. The Python tests cover the layouts and dispatches. */

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { EvalmeshError, type GpuInputs, gpu, gpuMap } from "evalmesh";

import { ROOT, collect, useData } from "./support.js";

const DRIVERS = join(ROOT, "target/drivers");
const skip = !existsSync(DRIVERS) && !process.env.EVALMESH_NO_SKIP && "run tests/drivers.sh";
const SCALE = `enable f16;
  struct Params { by: f32, plus: vec2i }
  @group(0) @binding(0) var<uniform> p: Params;
  @group(0) @binding(1) var<storage> x: array<f32>;
  @group(0) @binding(2) var<storage, read_write> y: array<f32>;
  @compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3u) {
    y[id.x] = x[id.x] * p.by + f32(p.plus.y);
  }`;

test("a shader takes and returns typed arrays", { skip }, async () => {
  useData();
  process.env.EVALMESH_GPU = "true";
  process.env.VK_DRIVER_FILES = join(DRIVERS, "lavapipe.json");
  process.env.LD_LIBRARY_PATH = join(DRIVERS, "lib");
  const p = { by: 0.5, plus: [0, -1] };
  const data = Float32Array.from({ length: 20_001 }, (_, index) => index).subarray(1);
  const { arrays } = await gpu(SCALE, { p, x: { data, shape: [100, 200] } }, { y: "x" });
  const expected = data.map((it) => it / 2 - 1);
  assert.deepEqual(arrays.y, { data: expected, shape: [100, 200], dtype: "float32" });

  function* inputs(): Generator<GpuInputs> {
    yield { p, x: data.fill(4) };
    yield { p, x: data.fill(6) };
    yield { p, x: Int32Array.of(1) };
  }
  const results = await collect(gpuMap(SCALE, inputs(), { y: 1 }, { jobs: 2 }));
  const [one, two, wrong] = results.map((it) =>
    it instanceof EvalmeshError ? it.message : it.arrays.y?.data,
  );
  assert.deepEqual([one, two], [Float32Array.of(1), Float32Array.of(2)]);
  assert.match(String(wrong), /`x`: it is int32, .* line 4/);

  const halves = SCALE.replace("x: array<f32>", "x: array<f16>").replace("x[id.x]", "f32($&)");
  const x = { data: Uint16Array.of(0x4800), shape: [1], dtype: "float16" };
  assert.equal((await gpu(halves, { p, x }, { y: 1 })).arrays.y?.data[0], 3);
  await assert.rejects(gpu(halves, { p, x: x.data }, { y: 1 }), /it is uint16/);
  await assert.rejects(gpu(halves, { p, x }, { y: 1.5 }), /`y` needs whole/);
  await assert.rejects(gpu(halves, { p, x: { ...x, shape: [-1] } }), /`x` needs whole/);
  await assert.rejects(gpu(halves, Promise.resolve({ p, x }) as never), /must be a plain object/);
  const options = { entry: "main", class: "device" };
  await assert.rejects(gpu(halves, { p, x }, { y: 1 }, options), /`class` is none of/);
});
