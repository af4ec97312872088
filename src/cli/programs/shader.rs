//! The steps that `run` and `map` take only for a GPU program. For any other they do nothing.

#![cfg_attr(
    not(feature = "gpu"),
    allow(unused_variables, clippy::pedantic, reason = "without GPUs, every step is empty")
)]

#[cfg(feature = "gpu")]
use super::gpu::{GpuRun, OutputFiles};
use crate::cli::Failure;
use crate::client::Host;
use crate::eval::Answer;
use crate::placement::Place;
use crate::request::Request;

#[derive(Default)]
pub(crate) struct Shader {
    #[cfg(feature = "gpu")]
    pub(crate) run: Option<GpuRun>,
}

/// How the buffers of an answer become files.
#[derive(Default)]
pub(crate) struct Conversion {
    #[cfg(feature = "gpu")]
    files: Option<OutputFiles>,
}

impl Shader {
    /// Applies `--class device`.
    pub(crate) async fn with_class(
        &self,
        request: Request,
        node: &Host,
        place: Place,
    ) -> Result<Request, Failure> {
        #[cfg(feature = "gpu")]
        if self.run.as_ref().is_some_and(GpuRun::is_for_best_device) {
            let class = node.device_class(place, request.options.accept.clone()).await?;
            return Ok(request.class(crate::request::Class::Device(class)));
        }
        Ok(request)
    }

    /// Whether [`Self::bind`] needs the bytes of this input, and not only its digest.
    pub(crate) fn reads(&self, input: &[u8]) -> bool {
        #[cfg(feature = "gpu")]
        if let Some(run) = &self.run {
            return run.reads(input);
        }
        false
    }

    /// Checks the input that was read from `path`.
    pub(crate) fn check_file(
        &self,
        request: &Request,
        name: &str,
        path: &str,
    ) -> Result<(), Failure> {
        #[cfg(feature = "gpu")]
        if let Some(run) = &self.run {
            run.check_input(request, name, path)?;
        }
        Ok(())
    }

    /// Checks the inputs of a complete request against the shader, and makes buffers of its arrays.
    pub(crate) fn bind(&self, request: Request) -> Result<(Request, Conversion), Failure> {
        #[cfg(feature = "gpu")]
        if let Some(run) = &self.run {
            let (request, files) = run.bind(request)?;
            return Ok((request, Conversion { files }));
        }
        Ok((request, Conversion::default()))
    }
}

impl Conversion {
    pub(crate) fn apply(&self, answer: Answer, has_output_dir: bool) -> Result<Answer, Failure> {
        #[cfg(feature = "gpu")]
        if let Some(files) = &self.files {
            let reply = files.convert(&answer.reply, has_output_dir)?;
            return Ok(Answer { reply, ..answer });
        }
        Ok(answer)
    }
}
