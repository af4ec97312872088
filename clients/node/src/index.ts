/**
 * Caches the results of functions in an evalmesh node, and runs wasm programs on it. The first call
 * finds or starts the background node.
 *
 * @module
 */

export type { Call } from "./call.js";
export type { Answer, Options, Policy, ToolOptions } from "./definition.js";
export { EvalmeshError, LimitExceeded, NodeLost, ProgramError, Trap } from "./errors.js";
export type { GpuArray, GpuInputs, GpuOptions, GpuResult, GpuValue } from "./gpu.js";
export { gpu, gpuMap } from "./gpu.js";
export type { Input, Output, ProgramOptions } from "./programs.js";
export { map, run } from "./programs.js";
export { mapSync, runSync } from "./blocking.js";
export { type StreamTool, type Tool, tool } from "./tool.js";
