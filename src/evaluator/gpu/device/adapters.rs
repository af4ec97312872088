//! Lists wgpu adapters, opens one, and computes its device class. Runs in a GPU worker process.
//!
//! Floating-point results differ between GPUs, so cached results are keyed by a *device class*: a
//! name shared by devices that give bit-identical results. It contains a hash of everything that
//! may affect a result: the driver's description of the adapter, its features and limits,
//! [`COMPILER`], and the output of floating-point probe shaders. Identical cards with the same
//! driver get the same class.

use wgpu::{Adapter, Features, Instance, InstanceDescriptor, InstanceFlags, Limits};

use super::run::Device;
use super::{Gpu, poll_once, probes, selftest};
use crate::compact::SortCompact;
use crate::evaluator::gpu::report::{AdapterFacts, DeviceLimits, DeviceReport, Verdict};
use crate::id::Digest;
use crate::request::Name;

/// The versions of the shader compiler and of this crate's shader rewriting pass
/// (`shader/rewrite`). Changing this string gives every device a new class.
const COMPILER: &str = "naga 30.0.2, rewriting 2";

/// All adapters of this machine, sorted by their descriptions.
pub(in crate::evaluator::gpu) fn list() -> Vec<(AdapterFacts, Adapter)> {
    let instance = Instance::new(InstanceDescriptor {
        backends: wgpu::Backends::PRIMARY,
        // Drivers may call an adapter non-conformant. Our own tests decide whether it is used.
        flags: InstanceFlags::ALLOW_UNDERLYING_NONCOMPLIANT_ADAPTER,
        ..InstanceDescriptor::new_without_display_handle()
    });
    // On native backends wgpu's futures are ready at once, so one poll is enough.
    let adapters =
        poll_once(instance.enumerate_adapters(wgpu::Backends::PRIMARY)).unwrap_or_default();
    let mut found: Vec<_> =
        adapters.into_iter().map(|adapter| (facts(&adapter), adapter)).collect();
    found.sort_compact_by(|(one, _), (other, _)| one.cmp(other));
    found
}

/// The driver's description of an adapter. Identical cards have equal facts.
fn facts(adapter: &Adapter) -> AdapterFacts {
    let info = adapter.get_info();
    AdapterFacts {
        name: info.name,
        kind: match info.device_type {
            wgpu::DeviceType::DiscreteGpu => "discrete",
            wgpu::DeviceType::IntegratedGpu => "integrated",
            wgpu::DeviceType::VirtualGpu => "virtual",
            wgpu::DeviceType::Cpu => "software",
            wgpu::DeviceType::Other => "other",
        }
        .to_owned(),
        backend: info.backend.to_string(),
        driver: info.driver,
        driver_version: info.driver_info,
        vendor: info.vendor,
        device: info.device,
        subgroups: (info.subgroup_min_size, info.subgroup_max_size),
    }
}

impl Device {
    /// Opens the adapter that `facts` describes. `index` picks one of several identical cards.
    /// `memory` is the budget in bytes for all buffers on the device.
    pub(in crate::evaluator::gpu) fn open(
        facts: &AdapterFacts,
        index: usize,
        memory: u64,
    ) -> Result<Self, String> {
        let mut identical = list().into_iter().filter(|(found, _)| found == facts);
        let (_, adapter) = identical.nth(index).ok_or("the adapter is gone")?;
        let supported = adapter.limits();
        let required = required_limits(&supported)?;
        let features = adapter.features() & Features::SUBGROUP;
        let opened = poll_once(adapter.request_device(&wgpu::DeviceDescriptor {
            // A cache does not change results, so it is no part of the class. Whether there is
            // `f16` is in the class already, with the adapter's features.
            required_features: features
                | adapter.features() & (Features::PIPELINE_CACHE | Features::SHADER_F16),
            required_limits: required.clone(),
            memory_hints: wgpu::MemoryHints::Performance,
            ..wgpu::DeviceDescriptor::default()
        }));
        let (device, queue) =
            opened.ok_or("the driver does not respond")?.map_err(|error| error.to_string())?;
        let limits = DeviceLimits {
            buffer: required.max_storage_buffer_binding_size.min(required.max_buffer_size),
            memory,
            workgroup: required.max_compute_invocations_per_workgroup,
            workgroup_bytes: required.max_compute_workgroup_storage_size,
            subgroups: features.contains(Features::SUBGROUP),
        };
        // Everything that is hashed into the device class, except the output of the probes.
        let class_input =
            format!("{COMPILER}\n{facts:?}\n{:?}\n{features:?}\n{supported:?}", adapter.features());
        Ok(Self::new(facts.clone(), class_input, Gpu::new(device, queue, limits, &facts.name)))
    }

    /// Runs the self-tests: shaders whose results are compared with those of the CPU. If they pass,
    /// also computes the device's class and measures its speed.
    pub(in crate::evaluator::gpu) fn test(&mut self) -> DeviceReport {
        let mut report = DeviceReport {
            adapter: self.facts.clone(),
            verdict: Verdict::Sound,
            class: None,
            limits: self.gpu.limits,
            speed: None,
        };
        match selftest::run(self).and_then(|()| probes::float_fingerprint(self)) {
            Ok(probe_output) => {
                report.class = self.class(&probe_output);
                report.speed = probes::speed(self).ok();
            }
            Err(selftest::TestFailure { test, why }) => {
                report.verdict =
                    Verdict::Refused { test: test.to_owned(), why, advice: advice(&self.facts) };
            }
        }
        report
    }

    /// The name of the device class, `gpu:<adapter>:<hash>`. `probes` is the output of the
    /// floating-point probes.
    fn class(&self, probes: &[u8]) -> Option<Name> {
        let digest = Digest::of(&[self.class_input.as_bytes(), b"\n", probes].concat()).to_string();
        format!("gpu:{}:{}", slug(&self.facts), &digest[..16]).parse().ok()
    }
}

/// The limits to request: wgpu's defaults, but with the largest buffers that the device allows, and
/// up to twice the workgroup memory. The extra half is shadow memory for race detection
/// (`shader/races`). Fails if the device is below a default that programs rely on.
fn required_limits(supported: &Limits) -> Result<Limits, String> {
    let defaults = Limits::default();
    let needed = [
        (
            "storage buffers",
            defaults.max_storage_buffers_per_shader_stage,
            supported.max_storage_buffers_per_shader_stage,
        ),
        ("bind groups", defaults.max_bind_groups, supported.max_bind_groups),
        (
            "workgroup memory",
            defaults.max_compute_workgroup_storage_size,
            supported.max_compute_workgroup_storage_size,
        ),
        (
            "invocations of a workgroup",
            defaults.max_compute_invocations_per_workgroup,
            supported.max_compute_invocations_per_workgroup,
        ),
        (
            "workgroups",
            defaults.max_compute_workgroups_per_dimension,
            supported.max_compute_workgroups_per_dimension,
        ),
    ];
    if let Some((what, required, found)) =
        needed.into_iter().find(|(_, required, found)| found < required)
    {
        return Err(format!("it has {found} {what}, and {required} are needed"));
    }
    let group_memory = 2 * defaults.max_compute_workgroup_storage_size;
    let mut required = defaults.or_worse_values_from(supported);
    required.max_compute_workgroup_storage_size =
        supported.max_compute_workgroup_storage_size.min(group_memory);
    required.max_buffer_size = supported.max_buffer_size;
    required.max_storage_buffer_binding_size = supported.max_storage_buffer_binding_size;
    Ok(required)
}

/// The report for an adapter that failed before its self-tests ended. `test` names the step that
/// failed, for example "opening it".
pub(in crate::evaluator::gpu) fn failure_report(
    facts: &AdapterFacts,
    test: &str,
    why: String,
) -> DeviceReport {
    DeviceReport {
        adapter: facts.clone(),
        verdict: Verdict::Refused { test: test.to_owned(), why, advice: advice(facts) },
        class: None,
        limits: DeviceLimits::default(),
        speed: None,
    }
}

/// The `<adapter>` part of a class name: "Apple M2 (Pro)" becomes `apple-m2-pro`.
fn slug(facts: &AdapterFacts) -> String {
    const MAX_LEN: usize = 32;
    let mut slug = String::new();
    for letter in facts.name.chars() {
        match letter {
            letter if letter.is_ascii_alphanumeric() || letter == '.' => {
                slug.push(letter.to_ascii_lowercase())
            }
            _ if slug.ends_with('-') || slug.is_empty() => {}
            _ => slug.push('-'),
        }
    }
    slug.truncate(MAX_LEN);
    slug.trim_end_matches('-').to_owned()
}

/// What the user can do if the device fails a test.
fn advice(facts: &AdapterFacts) -> String {
    let driver = format!("{} {} {}", facts.name, facts.driver, facts.driver_version).to_lowercase();
    // llvmpipe is Mesa's software device. In Mesa 22 it ends loops after 65,535 iterations.
    if driver.contains("llvmpipe") || driver.contains("mesa") {
        "install Mesa 25 or newer; Debian 12 has it in its backports (mesa-vulkan-drivers)"
            .to_owned()
    } else {
        "install a newer driver from the vendor of the device".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_class_names_the_shader_compiler_that_is_built_in() {
        let lock = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.lock"));
        let (_, naga) = lock.split_once("name = \"naga\"\nversion = \"").expect("naga is locked");
        let (version, _) = naga.split_once('"').expect("a version");
        assert!(
            COMPILER.starts_with(&format!("naga {version},")),
            "naga is {version}: name it in COMPILER, which makes new classes"
        );
    }

    #[test]
    fn a_class_begins_with_the_name_of_the_adapter() {
        let facts = |name: &str| AdapterFacts {
            name: name.to_owned(),
            kind: String::new(),
            backend: String::new(),
            driver: String::new(),
            driver_version: String::new(),
            vendor: 0,
            device: 0,
            subgroups: (0, 0),
        };
        assert_eq!(
            slug(&facts("llvmpipe (LLVM 15.0.6, 256 bits)")),
            "llvmpipe-llvm-15.0.6-256-bits"
        );
        assert_eq!(slug(&facts("  Ünïcode/../ GPU")), "n-code-..-gpu");
    }
}
