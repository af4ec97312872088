//! `evalmesh devices`: lists the GPUs with their limits, speed and self-test results.
//!
//! A node uses only "sound" GPUs: those that pass its self-tests. A GPU's class names the devices
//! that are expected to compute bit-identical results.

use std::fmt::Write;

use crate::cli::node_args::running_node;
use crate::cli::{DataDir, Failure, Format, exit, print_text, runtime};
use crate::evaluator::gpu::{DeviceReport, Devices, GpuConfig, GpuEvaluator, Verdict};
use crate::node::control::{ClientError, calls};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    data: DataDir,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
}

/// Lists the GPUs of the running node. If no node is running, tests those of this machine.
/// Returns the exit code.
pub(in crate::cli) fn run(args: &Args) -> Result<u8, Failure> {
    let directory = args.data.resolve()?;
    let response =
        runtime()?.block_on(async { running_node(&directory).await?.call(calls::devices()).await });
    let devices = match response {
        Ok(devices) => devices,
        Err(ClientError::NotRunning(_)) => {
            // No standby worker process is needed just to list the devices.
            GpuEvaluator::new(GpuConfig { spare: false, ..GpuConfig::default() }).devices()
        }
        Err(error) => return Err(error.into()),
    };
    let text = match args.format {
        Format::Text => format_devices(&devices),
        Format::Json => {
            serde_json::to_string_pretty(&devices).map(|text| text + "\n").map_err(|error| {
                Failure::new(exit::FAILED, format!("cannot print the devices: {error}"), None)
            })?
        }
    };
    print_text(&text)?;
    Ok(exit::OK)
}

fn format_devices(devices: &Devices) -> String {
    let mut text = String::new();
    for device in &devices.devices {
        write_device(&mut text, device);
    }
    // Writing to a string cannot fail.
    let _ = writeln!(text, "{}", devices.summary());
    if devices.sound().count() == 0 {
        let _ = writeln!(
            text,
            "answers of GPU programs can still be fetched from nodes that hold them"
        );
    }
    text
}

fn write_device(text: &mut String, device: &DeviceReport) {
    let mut line = |name: &str, value: String| {
        let _ = writeln!(text, "{name:<10}{value}");
    };
    line("device", device.adapter.to_string());
    match &device.verdict {
        Verdict::Sound => line("verdict", "sound".to_owned()),
        Verdict::Refused { test, why, advice } => {
            line("verdict", format!("refused: it fails the test `{test}`: {why}"));
            line("", advice.clone());
        }
    }
    if let Some(class) = &device.class {
        line("class", class.as_str().to_owned());
    }
    let limits = &device.limits;
    // Zero means that the limits are unknown.
    if limits.buffer > 0 {
        let size = |bytes: u64| bytesize::ByteSize::b(bytes).to_string();
        let invocations = limits.workgroup;
        let subgroups = if limits.subgroups { ", subgroups" } else { "" };
        let (buffer, memory) = (size(limits.buffer), size(limits.memory));
        let shared_memory = size(u64::from(limits.workgroup_bytes));
        line(
            "limits",
            format!(
                "buffers of {buffer}, {memory} in all; \
                 workgroups of {invocations} with {shared_memory}{subgroups}"
            ),
        );
    }
    if let Some(speed) = &device.speed {
        let giga = |count: u64| format!("{:.2} G", to_f64(count) / 1e9);
        let round_trip_ms = speed.round_trip.as_secs_f64() * 1e3;
        line(
            "speed",
            format!(
                "{round_trip_ms:.3} ms round trip, {}B/s written, {} hash rounds/s",
                giga(speed.written),
                giga(speed.hashed)
            ),
        );
    }
    let _ = writeln!(text);
}

#[expect(clippy::cast_precision_loss, reason = "two digits of it are shown")]
fn to_f64(count: u64) -> f64 {
    count as f64
}
