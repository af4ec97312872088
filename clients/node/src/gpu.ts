/** Runs WGSL compute shaders on typed arrays. The node checks them against the shader. */

import { readFileSync } from "node:fs";
import { types } from "node:util";

import { EvalmeshError } from "./errors.js";
import { bytesOf } from "./events.js";
import { noteUncached, noteUntracked } from "./paths.js";
import { events, withInherited } from "./programs.js";
import { noteOwnPromise } from "./timeouts.js";

/** A `Uint16Array` holds the bits of `f16` numbers. */
export type Numbers = Float32Array | Uint32Array | Int32Array | Uint16Array;

/** Numbers in row-major order. */
export interface GpuArray {
  data: Numbers;
  shape: readonly number[];
  /** Needed only to say `float16` for a `Uint16Array`. */
  dtype?: string;
}

/** Plain numbers take the type of their variable, if they fit it. An object is a structure. */
export type GpuValue = number | readonly number[] | Numbers | GpuArray | GpuInputs;

/** By the names of the shader's variables. */
export interface GpuInputs {
  [name: string]: GpuValue;
}

/** Lengths, or the name of a variable with as many elements. */
export type Shape = number | readonly number[] | string;

export interface GpuOptions {
  /** By default the only entry point, or else `main`. */
  entry?: string;
  /** The invocations in x, y and z. By default one for each output element; the last axis is x. */
  grid?: Shape;
  /** Instead of `grid`: the workgroups in x, y and z. */
  groups?: number | readonly number[];
  /** `portable`, `device` or the name of a class. By default `portable` if the shader is. */
  deviceClass?: string;
  /** In seconds. */
  timeout?: number;
  /** Where a miss is computed: `anywhere`, `here`, `home`, or the name or id of a member. */
  on?: string;
}

export interface GpuResult {
  /** The variables that the shader can write. A member is named as in `bodies.mass`. */
  arrays: Record<string, Required<GpuArray>>;
  origin: string;
  id: string;
}

const TYPES = {
  float32: Float32Array,
  uint32: Uint32Array,
  int32: Int32Array,
  float16: Uint16Array,
};

interface End {
  outputs: { name: string; dtype: keyof typeof TYPES; shape: number[]; data: unknown }[];
  chosen_class: string | null;
  origin: string;
  id: string;
}

/**
 * Runs a shader, given as WGSL text or as a path, unless its outputs are cached. `inputs` are never
 * changed. `outputs` has the shapes of the variables that start as zeros.
 */
export async function gpu(
  shader: string,
  inputs: GpuInputs = {},
  outputs: Record<string, Shape> = {},
  options: GpuOptions = {},
): Promise<GpuResult> {
  noteOwnPromise();
  return send(requestOf(shader, outputs, options), inputs);
}

/**
 * As `gpu` for each of `inputs`, on the GPUs of the fleet, `jobs` at a time. Yields the results in
 * order, with an error in the place of an input that has none.
 */
export function gpuMap(
  shader: string,
  inputs: Iterable<GpuInputs> | AsyncIterable<GpuInputs>,
  outputs: Record<string, Shape> = {},
  given: GpuOptions & { jobs?: number } = {},
): AsyncGenerator<GpuResult | EvalmeshError, void> {
  const names = ["jobs", "on", "grid", "groups", "deviceClass", "entry", "timeout"];
  const { jobs = 8, on = "anywhere", ...options } = withInherited(given, names);
  if (!(jobs >= 1)) throw invalid("jobs", "must be at least 1");
  return results(requestOf(shader, outputs, { ...options, on }), inputs, jobs);
}

async function* results(
  request: object,
  inputs: Iterable<GpuInputs> | AsyncIterable<GpuInputs>,
  jobs: number,
): AsyncGenerator<GpuResult | EvalmeshError, void> {
  const asValue = (error: unknown) =>
    error instanceof EvalmeshError ? error : new EvalmeshError("invalid", String(error));
  const open = [];
  for await (const input of inputs) {
    open.push(send(request, input).catch(asValue));
    if (open.length >= jobs) yield* await Promise.all(open.splice(0, 1));
  }
  for (const result of open) yield await result;
}

function requestOf(
  shader: string,
  outputs: Record<string, Shape>,
  { grid, groups, deviceClass, entry, timeout, on, ...rest }: GpuOptions,
): object {
  const [unknown] = Object.keys(rest);
  if (unknown !== undefined) {
    throw invalid(unknown, "is none of entry, grid, groups, deviceClass, timeout and on");
  }
  if (!isPlain(outputs)) throw invalid("outputs", "must be a plain object");
  if (Number.isNaN(timeout)) throw invalid("timeout", "is not a number");
  const shapeOf = (name: string, it: Shape) => (typeof it === "string" ? it : lengths(name, it));
  const shapes = Object.entries(outputs).map(([name, it]) => [name, shapeOf(name, it)] as const);
  return {
    entry,
    timeout,
    on,
    // Every shader has a function.
    shader: shader.includes("{") ? shader : readShader(shader),
    outputs: Object.fromEntries(shapes),
    grid: grid === undefined ? undefined : shapeOf("grid", grid),
    groups: groups === undefined ? undefined : lengths("groups", groups),
    class: deviceClass,
  };
}

/** Anything else, such as a promise, may have no entries although it stands for some. */
function isPlain(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return false;
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

function invalid(name: string, why: string): EvalmeshError {
  return new EvalmeshError("invalid", `\`${name}\` ${why}`);
}

function lengths(name: string, shape: unknown): unknown[] {
  const list = Array.isArray(shape) ? Array.from<unknown>(shape) : [shape];
  if (list.every((it) => Number.isSafeInteger(it) && Number(it) >= 0)) return list;
  throw invalid(name, "needs whole numbers from 1 as its shape");
}

function readShader(path: string): Buffer {
  noteUntracked();
  return readFileSync(path);
}

async function send(request: object, given: GpuInputs): Promise<GpuResult> {
  if (!isPlain(given)) throw invalid("inputs", "must be a plain object");
  const inputs: Record<string, object> = {};
  for (const [name, array] of Object.entries(given).flatMap((it) => encode(...it))) {
    if (Object.hasOwn(inputs, name)) throw invalid(name, "is given twice");
    inputs[name] = array;
  }
  let end: unknown;
  for await (const { data } of events("/v1/gpu", { ...request, inputs })) end = data;
  const { outputs, origin, id, chosen_class: chosen } = end as End;
  if (chosen) noteUncached(`lets the node choose a GPU; pass \`deviceClass: "${chosen}"\``);
  const arrays: GpuResult["arrays"] = {};
  for (const { name, dtype, shape, data } of outputs) {
    const bytes = bytesOf(data);
    // A short `Buffer` is part of a pool.
    const { buffer } = bytes.length === bytes.buffer.byteLength ? bytes : new Uint8Array(bytes);
    arrays[name] = { data: new TYPES[dtype](buffer as ArrayBuffer), shape, dtype };
  }
  return { arrays, origin, id };
}

/** The array of a value, or those of its members, with their names. */
function encode(name: string, value: unknown): [string, object][] {
  const array = (dtype: string, shape: unknown, view: ArrayBufferView): [string, object][] => {
    const data = new Uint8Array(view.buffer, view.byteOffset, view.byteLength);
    return [[name, { dtype, shape: lengths(name, shape), data }]];
  };
  if (typeof value === "number") return array("number", [], Float64Array.of(value));
  if (types.isTypedArray(value)) return array(dtypeOf(value), [value.length], value);
  if (Array.isArray(value) && Array.from(value).every((it) => typeof it === "number")) {
    return array("number", [value.length], Float64Array.from(value as number[]));
  }
  if (typeof value !== "object" || value === null || Symbol.iterator in value) {
    const why = "must be a number, a flat list, a typed array, { data, shape } or a structure";
    throw invalid(name, why);
  }
  if (Object.keys(value).length === 0) throw invalid(name, "is no array, and has no members");
  const { data, shape, dtype, ...rest } = value as Record<string, unknown>;
  // Views of other libraries also have strides, which must not be ignored.
  if (!types.isTypedArray(data) || !Array.isArray(shape) || Object.keys(rest).length > 0) {
    return Object.entries(value).flatMap(([member, it]) => encode(`${name}.${member}`, it));
  }
  if (dtype === "float16" && types.isUint16Array(data)) return array(dtype, shape, data);
  if (dtype !== undefined && dtype !== dtypeOf(data)) throw invalid(name, "is not of its `dtype`");
  return array(dtypeOf(data), shape, data);
}

/** `float32` for a `Float32Array`. */
function dtypeOf(array: NodeJS.TypedArray): string {
  return array[Symbol.toStringTag].replace(/Big|Clamped|Array/g, "").toLowerCase();
}
