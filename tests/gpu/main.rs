//! Tests of the GPU evaluator with software drivers: two that are sound, and one that gives wrong
//! results. This program is its own worker, so it cannot use the usual test harness: `main` calls
//! each check, and a failed assertion ends the process.
//!
//! `tests/drivers.sh` installs the drivers. Without them the tests are skipped, except in CI.

#![expect(clippy::disallowed_methods, reason = "these tests measure how long killing takes")]

#[cfg(target_os = "linux")]
#[path = "../support/attack.rs"]
mod attack;
#[path = "../support/conformance.rs"]
#[expect(dead_code, reason = "only the reader of such programs is used")]
mod conformance;
mod drivers;
mod exact;
mod examples;
mod hostile;
mod nodes;
#[cfg(all(unix, feature = "wasm"))]
mod pipelines;
mod strangers;
#[path = "../support/mod.rs"]
mod support;

use evalmesh::evaluator::worker::enter_worker_role;

type Check = (&'static str, fn());

/// Checks that need the drivers of `tests/drivers.sh`; skipped on a real GPU.
const OF_SOFTWARE: &[&str] = &[
    "two devices pass their tests, and the third one is refused",
    "float kernels need a device class",
    "a machine without drivers has no devices",
    "a driver that crashes or hangs hides no other devices",
    "a node records answers and no errors",
    "a stranger's program costs its own limits and nothing else",
    "an answer of another class needs `--approximate`",
    "a node without a device has a peer evaluate",
    "an evaluation at a peer ends after its caller has gone",
    "the command line evaluates shaders and manifests, and lists devices",
];

fn main() {
    #[cfg(target_os = "linux")]
    attack::prepare();
    enter_worker_role();
    if !drivers::are_there() {
        return;
    }
    let wanted = std::env::args().skip(1).find(|arg| !arg.starts_with("--"));
    let checks = [
        exact::CHECKS,
        examples::CHECKS,
        hostile::CHECKS,
        nodes::CHECKS,
        #[cfg(all(unix, feature = "wasm"))]
        pipelines::CHECKS,
        strangers::CHECKS,
    ];
    for (name, check) in checks.concat() {
        if drivers::is_real() && OF_SOFTWARE.contains(&name) {
            println!("skipped: {name}");
        } else if wanted.as_ref().is_none_or(|wanted| name.contains(wanted.as_str())) {
            let start = std::time::Instant::now();
            check();
            println!("ok: {name} ({:.1} s)", start.elapsed().as_secs_f64());
        }
    }
}
