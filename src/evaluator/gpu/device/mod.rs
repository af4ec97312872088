//! All use of wgpu: listing, opening and testing GPUs, and running compute programs on them.
//!
//! This code runs only in a *worker*, a child process that the node kills if it hangs. An error
//! that wgpu raises outside of an error scope is treated as a lost device, so every call that can
//! fail is made within [`Gpu::with_error_scopes`].

pub(super) mod adapters;
mod buffers;
mod pipeline_cache;
mod probes;
mod program;
mod run;
mod selftest;
mod tiles;

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use serde::{Deserialize, Serialize};

pub(super) use self::run::{Device, Task};
use super::limits::MAX_LAVAPIPE_BRANCHES;
use super::report::DeviceLimits;
use super::shader::truncate_for_error;
use crate::error::{EvalError, LimitHit};

/// Why an operation on a device failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DeviceError {
    /// The program is invalid or hit a limit. The device is still usable.
    Eval(EvalError),
    /// The device is lost. Another process may be able to open it again.
    Lost(String),
}

impl<E: Into<EvalError>> From<E> for DeviceError {
    fn from(error: E) -> Self {
        Self::Eval(error.into())
    }
}

/// The wgpu handles of an open device. [`Device`] adds caches of programs and buffers.
struct Gpu {
    device: wgpu::Device,
    queue: wgpu::Queue,
    limits: DeviceLimits,
    /// The depth of branches beyond which its driver is known to compute wrongly.
    max_branches: Option<u32>,
    /// Why the device cannot be used any more. `None` while it works.
    lost_reason: Arc<Mutex<Option<String>>>,
}

impl Gpu {
    fn new(device: wgpu::Device, queue: wgpu::Queue, limits: DeviceLimits, name: &str) -> Self {
        let max_branches = name.contains("llvmpipe").then_some(MAX_LAVAPIPE_BRANCHES);
        let lost_reason = Arc::new(Mutex::new(None));
        let set_lost = |lost_reason: &Mutex<Option<String>>, text: String| {
            lost_reason.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(text);
        };
        let (for_lost_callback, for_error_callback) =
            (Arc::clone(&lost_reason), Arc::clone(&lost_reason));
        device.set_device_lost_callback(move |reason, text| {
            set_lost(&for_lost_callback, format!("{reason:?}: {text}"));
        });
        // All errors should be caught by `with_error_scopes`. After any other one the state of the
        // device is unknown.
        device.on_uncaptured_error(Arc::new(move |error| {
            set_lost(&for_error_callback, error.to_string())
        }));
        Self { device, queue, limits, max_branches, lost_reason }
    }

    /// Calls `work`. Fails if `work` does, or if wgpu reports an error meanwhile.
    fn with_error_scopes<T>(
        &self,
        work: impl FnOnce() -> Result<T, DeviceError>,
    ) -> Result<T, DeviceError> {
        use wgpu::ErrorFilter;

        let internal = self.device.push_error_scope(ErrorFilter::Internal);
        let validation = self.device.push_error_scope(ErrorFilter::Validation);
        let memory = self.device.push_error_scope(ErrorFilter::OutOfMemory);
        let result = work();
        let errors =
            [poll_once(memory.pop()), poll_once(validation.pop()), poll_once(internal.pop())];
        if let Some(lost_reason) =
            self.lost_reason.lock().unwrap_or_else(PoisonError::into_inner).clone()
        {
            return Err(DeviceError::Lost(truncate_for_error(&lost_reason)));
        }
        // A wgpu error takes precedence, since `work` may have failed because of it.
        match errors.into_iter().flatten().flatten().next() {
            None => result,
            Some(wgpu::Error::OutOfMemory { .. }) => {
                Err(LimitHit::DeviceMemory { bound: self.limits.memory }.into())
            }
            Some(error) => {
                let error = truncate_for_error(&error.to_string());
                Err(EvalError::Failed(format!("the device reports an error: {error}")).into())
            }
        }
    }

    /// Blocks until all submitted work is done. There is no timeout: the node kills a worker that
    /// takes too long.
    fn wait(&self) -> Result<(), DeviceError> {
        match self.device.poll(wgpu::PollType::wait_indefinitely()) {
            Ok(_) => Ok(()),
            Err(error) => Err(DeviceError::Lost(error.to_string())),
        }
    }
}

/// Polls a future once. On native backends, wgpu's futures are ready immediately.
fn poll_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}
