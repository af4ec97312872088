//! Descriptions of GPUs: what the driver reports, the result of the self-tests, and a rough speed.
//! This is plain data. Worker processes send it to the node, and `evalmesh devices` prints it.
//!
//! As in wgpu, an *adapter* is a GPU as its driver lists it, and a *device* is an opened adapter. A
//! device is *sound* if it passed its self-tests. Only sound devices run programs ("may answer").
//! An *invocation* is one thread of a shader. A *workgroup* of them shares memory, and a *subgroup*
//! (a warp or wave) is the part of a workgroup that the hardware executes together.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::request::Name;

/// What a driver reports about an adapter. Identical cards have equal values.
///
/// The `Debug` output is hashed into [`DeviceReport::class`], so renaming the type or a field
/// changes every class.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AdapterFacts {
    /// Its name.
    pub name: String,
    /// `discrete`, `integrated`, `virtual`, `software` or `other`.
    pub kind: String,
    /// The interface through which it is used, for example `vulkan`.
    pub backend: String,
    /// The driver's name.
    pub driver: String,
    /// The driver's version, in the driver's own words.
    pub driver_version: String,
    /// The vendor id, usually the PCI one.
    pub vendor: u32,
    /// The vendor's id for this model.
    pub device: u32,
    /// The smallest and the largest number of invocations in a subgroup.
    pub subgroups: (u32, u32),
}

impl AdapterFacts {
    /// A placeholder for a Vulkan driver that fails to list its adapters, made from the path of its
    /// ICD manifest, the JSON file that registers it with the Vulkan loader.
    #[cfg(feature = "gpu")]
    pub(super) fn for_failed_driver(manifest: &std::path::Path) -> Self {
        let name = manifest.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let (kind, backend) = ("unknown".to_owned(), "vulkan".to_owned());
        let driver = manifest.display().to_string();
        Self {
            name,
            kind,
            backend,
            driver,
            driver_version: String::new(),
            vendor: 0,
            device: 0,
            subgroups: (0, 0),
        }
    }
}

impl fmt::Display for AdapterFacts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}; {} {})", self.name, self.kind, self.driver, self.driver_version)
    }
}

/// An adapter and the result of its tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceReport {
    /// What its driver says of it.
    pub adapter: AdapterFacts,
    /// The result of its self-tests.
    pub verdict: Verdict,
    /// Its device class: a name shared by devices that give bit-identical results. `None` unless it
    /// is sound.
    pub class: Option<Name>,
    /// What a program may use on it.
    pub limits: DeviceLimits,
    /// Its measured speed. `None` if it is not sound, or the measurement failed.
    pub speed: Option<Speed>,
}

impl DeviceReport {
    /// Whether it passed its self-tests and may run programs.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.verdict == Verdict::Sound && self.class.is_some()
    }
}

/// The result of a device's self-tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// It passed every test.
    Sound,
    /// It failed a test or could not be tested, and is not used.
    Refused {
        /// The test that it failed.
        test: String,
        /// How the test failed.
        why: String,
        /// What its user can do.
        advice: String,
    },
}

/// The limits of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeviceLimits {
    /// Bytes of one buffer.
    pub buffer: u64,
    /// Bytes of all buffers that this node uses at one time.
    pub memory: u64,
    /// Invocations of one workgroup.
    pub workgroup: u32,
    /// Bytes of workgroup memory.
    pub workgroup_bytes: u32,
    /// Whether shaders may use subgroups.
    pub subgroups: bool,
}

/// How fast a device was when it was tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Speed {
    /// How long it takes to evaluate a small program with four kilobytes of data.
    pub round_trip: Duration,
    /// Bytes that a shader writes in a second.
    pub written: u64,
    /// Rounds of an integer hash in a second.
    pub hashed: u64,
}

/// The devices of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Devices {
    /// All adapters: the sound ones first, fastest to slowest.
    pub devices: Vec<DeviceReport>,
    /// An error that stopped device discovery as a whole, if there was one.
    pub trouble: Option<String>,
}

impl Devices {
    /// The devices that passed their self-tests.
    pub fn sound(&self) -> impl Iterator<Item = &DeviceReport> {
        self.devices.iter().filter(|device| device.is_sound())
    }

    /// The class of the fastest sound device.
    #[must_use]
    pub fn best_class(&self) -> Option<&Name> {
        self.sound().find_map(|device| device.class.as_ref())
    }

    /// One line that says how many devices are sound, or why none is.
    #[must_use]
    pub fn summary(&self) -> String {
        let (sound, all) = (self.sound().count(), self.devices.len());
        match (&self.trouble, sound, all) {
            (Some(trouble), 0, _) => trouble.clone(),
            (_, 0, 0) => "no adapter: no GPU, or no Vulkan driver for it".to_owned(),
            (_, 0, all) => format!("none of {all} adapters passed its tests"),
            (_, sound, all) => format!("{sound} of {all} adapters may answer"),
        }
    }
}
