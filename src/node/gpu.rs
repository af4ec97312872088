//! The GPU methods of a node: listing its devices, and approximate look-ups.
//!
//! GPUs differ in floating-point results, so they are grouped into device classes that compute
//! identical bytes. The class is part of a request's id. A caller that accepts approximate results
//! can also get an answer that was recorded for another class.

use std::collections::BTreeSet;

use super::Node;
use crate::error::EvalError;
use crate::eval::Answer;
use crate::evaluator::gpu::{Devices, GpuEvaluator};
use crate::id::ContentId;
use crate::request::{Accept, Class, Name, Request};

impl Node {
    /// The GPUs of this node and the results of their self-tests. The first call finds and tests
    /// them, which takes a second or two.
    pub async fn devices(&self) -> Result<Devices, EvalError> {
        match self.inner.evaluators.gpu.clone() {
            Some(gpu) => self.run_blocking(move || Ok(gpu.devices())).await,
            None => Ok(Devices {
                devices: Vec::new(),
                trouble: Some("this node was started without its GPUs".to_owned()),
            }),
        }
    }

    /// Starts to find and test the GPUs, and returns at once. So they are ready when the first
    /// question comes, and other nodes learn of them early.
    pub fn prepare_devices(&self) {
        if let Some(gpu) = &self.inner.evaluators.gpu {
            gpu.prepare();
        }
    }

    /// Looks for a recorded answer here and at peers: first under the request's own `id`, then
    /// under the id that it would have with each other known device class. Computes nothing.
    /// `accept` says which nodes the answer may come from.
    pub(super) async fn approximate_answer(
        &self,
        request: &Request,
        id: ContentId,
        accept: &Accept,
    ) -> Result<Option<Answer>, EvalError> {
        let Class::Device(requested) = &request.class else { return Ok(None) };
        let none_if_missing = |result: Result<Answer, EvalError>| match result {
            Ok(answer) => Ok(Some(answer)),
            Err(EvalError::NotHeld { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        if let Some(answer) = none_if_missing(self.get_accepted(id, accept.clone()).await)? {
            return Ok(Some(answer));
        }
        for class in self.classes_in_fleet().await?.into_iter().filter(|class| class != requested) {
            let id = request.clone().class(Class::Device(class)).id()?;
            if let Some(answer) = none_if_missing(self.get_accepted(id, accept.clone()).await)? {
                return Ok(Some(answer));
            }
        }
        Ok(None)
    }

    /// The device classes of this node and its peers.
    async fn classes_in_fleet(&self) -> Result<BTreeSet<Name>, EvalError> {
        let mut classes = self.inspect(|driver| driver.fabric.offered_classes()).await?;
        classes.extend(self.local_classes());
        Ok(classes)
    }

    /// The classes of this node's devices that passed their self-tests. Empty until its devices
    /// were tested.
    fn local_classes(&self) -> Vec<Name> {
        let devices = self
            .inner
            .evaluators
            .gpu
            .as_ref()
            .and_then(GpuEvaluator::devices_so_far)
            .unwrap_or_default();
        devices.sound().filter_map(|device| device.class.clone()).collect()
    }

    /// A few words for `status`.
    pub(super) fn gpu_summary(&self) -> String {
        match self.inner.evaluators.gpu.as_ref().map(GpuEvaluator::devices_so_far) {
            None => "off".to_owned(),
            Some(None) => "not looked for yet".to_owned(),
            Some(Some(devices)) => devices.summary(),
        }
    }

    pub(super) fn device_classes(&self) -> Vec<String> {
        self.local_classes().into_iter().map(String::from).collect()
    }
}
