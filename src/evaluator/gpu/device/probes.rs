//! Two measurements of a GPU that has passed its self-tests: a floating-point fingerprint, and a
//! rough benchmark by which devices are ranked.
//!
//! The fingerprint is hashed into the *device class*, the name shared by devices that give
//! bit-identical results. Equal fingerprints do not prove that, so the class also covers the
//! driver's name and version.

use super::run::Device;
use super::selftest::{TestFailure, run_shader};
use crate::evaluator::gpu::report::Speed;
use crate::evaluator::stopwatch::Stopwatch;

/// Operations whose results differ between drivers: transcendental functions, sums, denormals,
/// conversions, fused multiply-add. Each of 64 invocations writes 16 results.
const FLOAT_PROBE_SHADER: &str = "@group(0) @binding(0) var<storage, read> a: array<u32>;
    @group(0) @binding(1) var<storage, read_write> b: array<f32>;
    @compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3u) {
        let n = a[id.x];
        let x = f32(n) * 0.000001;
        let y = bitcast<f32>((n & 0x007fffffu) | 0x3f800000u);
        let tiny = bitcast<f32>(n & 0x007fffffu);
        var sum = 0.0;
        for (var i = 0u; i < 100u; i++) { sum += f32(a[(id.x + i) & 63u]) * 0.1; }
        let at = id.x * 16u;
        b[at] = sin(x); b[at + 1u] = cos(y); b[at + 2u] = exp(y); b[at + 3u] = log(y + x);
        b[at + 4u] = pow(y, 2.7); b[at + 5u] = sqrt(y);
        b[at + 6u] = inverseSqrt(y); b[at + 7u] = x / y;
        b[at + 8u] = fma(x, y, -x); b[at + 9u] = x * y - x;
        b[at + 10u] = tiny * 0.5; b[at + 11u] = sum;
        b[at + 12u] = f32(n); b[at + 13u] = tanh(y);
        b[at + 14u] = atan2(x, y); b[at + 15u] = length(vec3f(x, y, sum));
    }";

/// Roundings to zero, which IEEE 754 gives the sign of their operand. lavapipe does not without
/// SSE4.1.
const ZERO_PROBE_SHADER: &str = "@group(0) @binding(0) var<storage, read> a: array<u32>;
    @group(0) @binding(1) var<storage, read_write> b: array<f32>;
    @compute @workgroup_size(1) fn main() {
        let x = bitcast<f32>(a[0]);
        b[0] = round(x); b[1] = ceil(x); b[2] = trunc(x);
    }";

/// Measures memory bandwidth: each of a workgroup's 256 invocations writes 16 words.
const WRITE_SHADER: &str = "@group(0) @binding(0) var<storage, read> a: array<u32>;
    @group(0) @binding(1) var<storage, read_write> b: array<u32>;
    @compute @workgroup_size(256)
    fn main(@builtin(global_invocation_id) id: vec3u, @builtin(num_workgroups) groups: vec3u) {
        let all = groups.x * 256u;
        for (var i = 0u; i < 16u; i++) { b[id.x + i * all] = a[0] + i; }
    }";

/// Measures integer arithmetic: each of a workgroup's 64 invocations runs 256 hash rounds.
const HASH_SHADER: &str = "@group(0) @binding(0) var<storage, read> a: array<u32>;
    @group(0) @binding(1) var<storage, read_write> b: array<u32>;
    @compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3u) {
        var x = a[0] + id.x;
        for (var i = 0u; i < 256u; i++) { x ^= x >> 16u; x *= 0x85ebca6bu; x ^= x >> 13u; }
        b[id.x] = x;
    }";

/// Returns the output of [`FLOAT_PROBE_SHADER`] for a fixed input. Fails unless two runs agree.
pub(super) fn float_fingerprint(device: &mut Device) -> Result<Vec<u8>, TestFailure> {
    const INPUT_WORDS: u32 = 64;
    const OUTPUT_WORDS: usize = INPUT_WORDS as usize * 16;

    let failure = |why| TestFailure { test: "float probes", why };
    let input: Vec<u32> =
        (0..INPUT_WORDS).map(|n| n.wrapping_mul(0x9E37_79B9) ^ 0x1234_5678).collect();
    let workgroups = 1;
    let mut probe = || {
        run_shader(device, FLOAT_PROBE_SHADER, &input, OUTPUT_WORDS, workgroups).map_err(failure)
    };
    let (first, second) = (probe()?, probe()?);
    if first != second {
        return Err(failure("two runs gave different bits".to_owned()));
    }
    let mut zeros = run_shader(device, ZERO_PROBE_SHADER, &[(-0.3_f32).to_bits()], 3, workgroups)
        .map_err(failure)?;
    // Only a deviation counts, so that other devices keep the names of their classes.
    if zeros.iter().all(|bits| *bits == (-0.0_f32).to_bits()) {
        zeros.clear();
    }
    Ok(first.into_iter().chain(zeros).flat_map(u32::to_le_bytes).collect())
}

/// Measures the device for a few milliseconds.
pub(super) fn speed(device: &mut Device) -> Result<Speed, String> {
    const WRITTEN_WORDS: u32 = 1024 * 1024;
    const HASH_WORKGROUPS: u32 = 256;

    let mut time = |shader, input: &[u32], output_words, workgroups| {
        // A warm-up run compiles the shader and allocates the buffers.
        run_shader(device, shader, input, output_words, workgroups)?;
        let watch = Stopwatch::start();
        run_shader(device, shader, input, output_words, workgroups)?;
        Ok::<_, String>(watch.elapsed())
    };
    // One workgroup with 4 KiB of input: the fixed cost of a run, which is subtracted below.
    let round_trip = time(HASH_SHADER, &[1; 1024], 64, 1)?;
    let write = time(WRITE_SHADER, &[1], WRITTEN_WORDS as usize, WRITTEN_WORDS / 256 / 16)?;
    let hash = time(HASH_SHADER, &[1], HASH_WORKGROUPS as usize * 64, HASH_WORKGROUPS)?;
    let per_second = |count: u64, took: std::time::Duration| {
        let nanos = took.saturating_sub(round_trip).as_nanos().max(1);
        u64::try_from(u128::from(count) * 1_000_000_000 / nanos).unwrap_or(u64::MAX)
    };
    Ok(Speed {
        round_trip,
        written: per_second(u64::from(WRITTEN_WORDS) * 4, write),
        hashed: per_second(u64::from(HASH_WORKGROUPS) * 64 * 256, hash),
    })
}
