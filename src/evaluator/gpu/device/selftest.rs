//! The self-tests that a GPU must pass before it is used: small shaders whose results are compared
//! with a CPU reference. A wrong result would be cached and shared with other machines, and some
//! drivers do miscompute; Mesa 22's lavapipe, for example, ends loops after 65,535 iterations.
//!
//! The tests take the same path as user programs, so they also cover buffer reuse and the rewriting
//! pass that adds bounds checks and loop budgets.

use super::DeviceError;
use super::run::{Device, Task};
use crate::evaluator::gpu::limits::MAX_STEPS;
use crate::evaluator::gpu::program::{Binding, Dispatch, GpuProgram, Groups, Kind, Size, Stage};

/// A test that a device failed.
pub(super) struct TestFailure {
    /// The name of the test.
    pub(super) test: &'static str,
    pub(super) why: String,
}

struct Test {
    name: &'static str,
    /// WGSL that reads the input from `a` and writes the output to `b`.
    shader: &'static str,
    input: fn() -> Vec<u32>,
    /// The length of `b` in `u32`s.
    output_words: usize,
    /// How many workgroups are dispatched, all along x.
    workgroups: u32,
    /// Computes the expected output from the input.
    expected: fn(&[u32]) -> Vec<u32>,
}

/// Runs the tests in order, and stops at the first failure.
pub(super) fn run(device: &mut Device) -> Result<(), TestFailure> {
    for test in TESTS {
        let failure = |why| TestFailure { test: test.name, why };
        let input = (test.input)();
        let expected = (test.expected)(&input);
        // Twice: the second run uses the buffers of the first one again.
        for _ in 0..2 {
            let actual =
                run_shader(device, test.shader, &input, test.output_words, test.workgroups)
                    .map_err(failure)?;
            if let Some(at) =
                actual.iter().zip(&expected).position(|(actual, expected)| actual != expected)
            {
                return Err(failure(format!("word {at} is {}, not {}", actual[at], expected[at])));
            }
            if actual.len() != expected.len() {
                return Err(failure(format!("got {} words, not {}", actual.len(), expected.len())));
            }
        }
    }
    Ok(())
}

/// Runs one dispatch of a shader's `main`, with the input at binding 0 and the output at binding 1.
pub(super) fn run_shader(
    device: &mut Device,
    shader: &str,
    input: &[u32],
    output_words: usize,
    workgroups: u32,
) -> Result<Vec<u32>, String> {
    let program = encode_program(shader, output_words, workgroups)?;
    let input: Vec<u8> = input.iter().flat_map(|word| word.to_le_bytes()).collect();
    let (program, lengths) = (&program, &[input.len() as u64]);
    let inputs = &mut &input[..];
    // `portable` would demand results that are equal on every device. A step is a loop iteration.
    let mut task = Task { program, lengths, inputs, portable: false, max_steps: MAX_STEPS };
    let (_, mapped) = device.run(&mut task).map_err(|fault| match fault {
        DeviceError::Eval(error) => error.to_string(),
        DeviceError::Lost(why) => format!("the device was lost: {why}"),
    })?;
    let output_buffers = mapped.payloads();
    let output = output_buffers.first().ok_or("no output")?;
    Ok(output.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect())
}

/// Wraps a shader in a [`GpuProgram`] and encodes it.
fn encode_program(shader: &str, output_words: usize, workgroups: u32) -> Result<Vec<u8>, String> {
    let binding = |binding, name: &str, kind| {
        let name = name.parse().map_err(|error: crate::error::RequestError| error.to_string())?;
        Ok::<_, String>(Binding { group: 0, binding, name, kind })
    };
    let dispatch = Dispatch { entry: "main".to_owned(), groups: Groups::Fixed([workgroups, 1, 1]) };
    let program = GpuProgram {
        shader: shader.to_owned(),
        bindings: vec![
            binding(0, "in", Kind::Input)?,
            binding(1, "out", Kind::Output(Size::Bytes(output_words as u64 * 4)))?,
        ],
        stages: vec![Stage { repeat: 1, dispatches: vec![dispatch] }],
    };
    program.encode().map_err(|error| error.to_string())
}

fn pseudo_random_input() -> Vec<u32> {
    (0..4096_u32).map(|n| n.wrapping_mul(0x9E37_79B9) ^ n.rotate_left(7)).collect()
}

fn small_input() -> Vec<u32> {
    vec![3, 5, 7, 11]
}

const TESTS: &[Test] = &[
    Test {
        name: "flat loop",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            @compute @workgroup_size(1) fn main() {
                var x = a[0];
                for (var i = 0u; i < 200000u; i++) { x = x * 1664525u + 1013904223u; }
                b[0] = x;
            }",
        input: small_input,
        output_words: 1,
        workgroups: 1,
        expected: |input| {
            vec![
                (0..200_000)
                    .fold(input[0], |x, _| x.wrapping_mul(1_664_525).wrapping_add(1_013_904_223)),
            ]
        },
    },
    Test {
        name: "nested loops",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            @compute @workgroup_size(1) fn main() {
                var x = a[1];
                for (var i = 0u; i < 400u; i++) {
                    for (var j = 0u; j < 400u; j++) { x = (x ^ (i * j)) * 16777619u; }
                }
                b[0] = x;
            }",
        input: small_input,
        output_words: 1,
        workgroups: 1,
        expected: |input| {
            let pairs = (0..400_u32).flat_map(|i| (0..400_u32).map(move |j| i * j));
            vec![pairs.fold(input[1], |x, product| (x ^ product).wrapping_mul(16_777_619))]
        },
    },
    Test {
        name: "integer hashing",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            @compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3u) {
                var x = a[id.x];
                x ^= x >> 16u; x *= 0x85ebca6bu; x ^= x >> 13u; x *= 0xc2b2ae35u; x ^= x >> 16u;
                let s = bitcast<i32>(x);
                let d = s / bitcast<i32>((a[id.x] & 15u)) + s % 7;
                b[id.x] = x ^ bitcast<u32>(d) ^ (x << (a[id.x] & 63u)) ^ countOneBits(x)
                    ^ reverseBits(x) ^ bitcast<u32>(s >> 3u);
            }",
        input: pseudo_random_input,
        output_words: 4096,
        workgroups: 64,
        expected: |input| {
            let hash = |a: &u32| {
                let mut x = *a;
                x ^= x >> 16;
                x = x.wrapping_mul(0x85eb_ca6b);
                x ^= x >> 13;
                x = x.wrapping_mul(0xc2b2_ae35);
                x ^= x >> 16;
                let s = x.cast_signed();
                let divisor = (a & 15).cast_signed();
                // WGSL defines `s / 0` as `s`.
                let d = if divisor == 0 { s } else { s.wrapping_div(divisor) };
                let d = d.wrapping_add(s.wrapping_rem(7)).cast_unsigned();
                x ^ d
                    ^ x.wrapping_shl(a & 63)
                    ^ x.count_ones()
                    ^ x.reverse_bits()
                    ^ (s >> 3).cast_unsigned()
            };
            input.iter().map(hash).collect()
        },
    },
    Test {
        name: "barriers",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            var<workgroup> shared_words: array<u32, 64>;
            @compute @workgroup_size(64) fn main(
                @builtin(global_invocation_id) id: vec3u, @builtin(local_invocation_index) at: u32
            ) {
                shared_words[at] = a[id.x];
                workgroupBarrier();
                for (var step = 1u; step < 64u; step *= 2u) {
                    var sum = shared_words[at];
                    if (at >= step) { sum += shared_words[at - step]; }
                    workgroupBarrier();
                    shared_words[at] = sum;
                    workgroupBarrier();
                }
                b[id.x] = shared_words[63u - at];
            }",
        input: pseudo_random_input,
        output_words: 4096,
        workgroups: 64,
        expected: |input| {
            // The prefix sums of each workgroup's 64 words, in reverse order.
            let group = |words: &[u32]| {
                let sums = words.iter().scan(0_u32, |sum, word| {
                    *sum = sum.wrapping_add(*word);
                    Some(*sum)
                });
                let mut sums: Vec<_> = sums.collect();
                sums.reverse();
                sums
            };
            input.chunks(64).flat_map(group).collect()
        },
    },
    Test {
        name: "atomics",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<atomic<u32>, 64>;
            @compute @workgroup_size(64) fn main(@builtin(global_invocation_id) id: vec3u) {
                let x = a[id.x];
                atomicAdd(&b[x & 15u], x);
                atomicMax(&b[16u + (x & 15u)], x);
                atomicXor(&b[32u + (x & 15u)], x);
                atomicOr(&b[48u + (x & 15u)], x & 0xff00ff00u);
            }",
        input: pseudo_random_input,
        output_words: 64,
        workgroups: 64,
        expected: |input| {
            let mut expected = vec![0_u32; 64];
            for x in input {
                let at = (x & 15) as usize;
                expected[at] = expected[at].wrapping_add(*x);
                expected[16 + at] = expected[16 + at].max(*x);
                expected[32 + at] ^= x;
                expected[48 + at] |= x & 0xff00_ff00;
            }
            expected
        },
    },
    Test {
        name: "zero initialisation",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            var<workgroup> in_group: array<u32, 256>;
            var<private> own: array<u32, 16>;
            @compute @workgroup_size(64) fn main(
                @builtin(global_invocation_id) id: vec3u, @builtin(local_invocation_index) at: u32
            ) {
                var local: array<u32, 16>;
                b[id.x] = b[id.x] + in_group[at * 4u + 3u] + own[at & 15u] + local[a[0] & 15u];
                workgroupBarrier();
                in_group[at] = 7u;
                if (id.x == 4095u) { b[4096] = a[0]; }
            }",
        input: small_input,
        output_words: 4096 + 64,
        workgroups: 64,
        // All memory must read as zero. Word 4096 proves that the shader ran.
        expected: |input| [&[0; 4096], &input[..1], &[0; 63]].concat(),
    },
    Test {
        name: "bounds",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            @compute @workgroup_size(1) fn main() {
                var local = array<u32, 4>(1u, 2u, 3u, 4u);
                let far = a[0] * 1000u;
                b[0] = a[far]; b[1] = local[far]; b[2] = a[a[1] - 6u];
                let v = vec3u(7u, 8u, 9u);
                b[3] = v[far];
                local[far] = 5u; b[4] = local[3];
                b[far] = 42u;
                let back = -1 - bitcast<i32>(a[0]);
                b[5] = a[back];
            }",
        input: small_input,
        output_words: 8,
        workgroups: 1,
        // After rewriting, an out-of-bounds read gives the last element, and an out-of-bounds write
        // is dropped. Negative indices count as too large.
        expected: |_| vec![11, 4, 11, 9, 4, 11, 0, 0],
    },
    Test {
        name: "many workgroups",
        shader: "@group(0) @binding(0) var<storage, read> a: array<u32>;
            @group(0) @binding(1) var<storage, read_write> b: array<u32>;
            @compute @workgroup_size(4) fn main(
                @builtin(global_invocation_id) id: vec3u, @builtin(num_workgroups) groups: vec3u
            ) {
                if (id.x < 65536u) { b[id.x] = id.x * a[2] + groups.x; }
            }",
        input: small_input,
        output_words: 65_536,
        workgroups: 16_400,
        expected: |input| {
            (0..65_536).map(|id: u32| id.wrapping_mul(input[2]).wrapping_add(16_400)).collect()
        },
    },
];
