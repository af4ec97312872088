//! Shaders on arrays. A client maps over many inputs by having several such requests open.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use hyper::Response;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::ApiError;
use super::calls::origin_name;
use super::data::{Data, EventWriter};
use super::programs::{Programs, seconds};
use crate::error::EvalError;
use crate::evaluator::gpu::arrays::{
    Arguments, Array, ClassArg, Extent, Grid, Output, Plan, Value, describe,
};
use crate::placement::Place;
use crate::request::{Class, Request};
use crate::serve::door::{Body, http};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Asked {
    shader: Data,
    #[serde(default)]
    inputs: BTreeMap<String, Input>,
    #[serde(default)]
    outputs: BTreeMap<String, Lengths>,
    entry: Option<String>,
    grid: Option<Lengths>,
    groups: Option<Vec<usize>>,
    class: Option<String>,
    timeout: Option<f64>,
    on: Option<String>,
    pub(super) accept: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    dtype: String,
    shape: Vec<usize>,
    data: Data,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a list of whole numbers, or the name of a variable")]
enum Lengths {
    Given(Vec<usize>),
    Like(String),
}

impl Programs {
    /// Every error is an event, since clients send a request again that gets the status 400.
    pub(super) fn run_shader(self: Arc<Self>, asked: Asked) -> Response<Body> {
        let event = async move {
            let mut writer = EventWriter::new(self.takes_attachments);
            stream::iter(match self.arrays(asked, &mut writer).await {
                Ok(end) => writer.finish("end", end),
                Err(error) => vec![http::event("error", &error.program_json())],
            })
        };
        http::events(stream::once(event).flatten())
    }

    fn plan(&self, asked: Asked) -> Result<(Plan, ClassArg), ApiError> {
        let shader = crate::windows_text::decode(&asked.shader.bytes(&self.attachments)?)
            .map_err(|error| ApiError::Invalid(format!("`shader`: {error}")))?;
        let grid = match (asked.grid, asked.groups) {
            (None, None) => Grid::OfOutputs,
            (Some(Lengths::Like(name)), None) => Grid::Like(name),
            (Some(Lengths::Given(counts)), None) => Grid::Invocations(counts),
            (None, Some(counts)) => Grid::Workgroups(counts),
            (Some(_), Some(_)) => {
                return Err(ApiError::Invalid("give either `grid` or `groups`".to_owned()));
            }
        };
        let mut arguments = Arguments { entry: asked.entry, grid, ..Arguments::default() };
        for (name, Input { dtype, shape, data }) in asked.inputs {
            let array = Array { dtype, shape, data: data.bytes(&self.attachments)? };
            arguments.inputs.insert(name, Value::Array(array));
        }
        for (name, lengths) in asked.outputs {
            let extent = match lengths {
                Lengths::Given(shape) => Extent::Shape(shape),
                Lengths::Like(other) => Extent::Like(other),
            };
            arguments.outputs.insert(name, extent);
        }
        let interface = describe(&shader).map_err(invalid_if_refused)?;
        let class = match asked.class {
            Some(text) => {
                text.parse().map_err(|why| ApiError::Invalid(format!("`class`: {why}")))?
            }
            None if interface.is_portable => ClassArg::Portable,
            None => ClassArg::BestDevice,
        };
        let mut plan = interface.plan(shader, &arguments).map_err(invalid_if_refused)?;
        plan.request.options.timeout = seconds("timeout", asked.timeout)?;
        Ok((plan, class))
    }

    async fn arrays(
        self: &Arc<Self>,
        asked: Asked,
        writer: &mut EventWriter,
    ) -> Result<Json, ApiError> {
        let place = match &asked.on {
            Some(name) => self.host.place_named(name).await?,
            None => Place::Here,
        };
        let (plan, class) = self.blocking(|it| it.plan(asked)).await?;
        // A caller's own cache needs to know of a class that it has not named.
        let mut chosen_class = None;
        let class = match class {
            ClassArg::Portable => Class::Portable,
            ClassArg::Device(name) => Class::Device(name),
            ClassArg::BestDevice => {
                let name = self.host.device_class(place, self.host.accepted()).await?;
                chosen_class = Some(name.as_str().to_owned());
                Class::Device(name)
            }
        };
        let answer = self.host.ask(Request { class, ..plan.request }).place(place).await?;
        self.caller.iter().for_each(|caller| caller.note_answer(&answer));
        let mut outputs = Vec::new();
        for output in plan.outputs {
            let buffer = self.output(output.payload(&answer.reply)).await?;
            for (name, Array { dtype, shape, data }) in self.unpack(output, buffer).await? {
                let data = writer.bytes(data);
                outputs.push(json!({ "name": name, "dtype": dtype, "shape": shape, "data": data }));
            }
        }
        Ok(json!({
            "outputs": outputs,
            "origin": origin_name(answer.origin),
            "id": answer.id.to_string(),
            "chosen_class": chosen_class,
        }))
    }

    async fn unpack(
        &self,
        output: Output,
        buffer: Bytes,
    ) -> Result<Vec<(String, Array)>, EvalError> {
        Ok(self.host.blocking(move || output.arrays(&buffer)).await??)
    }
}

fn invalid_if_refused(error: EvalError) -> ApiError {
    match error {
        EvalError::Refused(refusal) => ApiError::Invalid(refusal.to_string()),
        error => error.into(),
    }
}
