//! Parses and validates WGSL text, and reduces it to what its compute entry points need.

use std::fmt::Write;

use naga::compact::{KeepUnused, compact};
use naga::valid::{Capabilities, ModuleInfo, ValidationFlags, Validator};
use naga::{Module, ScalarKind, ShaderStage, Span};

use super::miscompiled::{self, Fault};
use super::{check_nesting, internal_error, truncate_for_error, zeros};
use crate::compact::SortCompact;
use crate::error::Refusal;
use crate::evaluator::gpu::comments::without_comments;

/// The optional parts of WGSL that a device has.
#[derive(Debug, Clone, Copy)]
pub(in crate::evaluator::gpu) struct Features {
    pub(in crate::evaluator::gpu) subgroups: bool,
    pub(in crate::evaluator::gpu) f16: bool,
}

impl Features {
    pub(super) const ALL: Self = Self { subgroups: true, f16: true };
}

/// A valid shader without overrides, whose entry points are all of the compute stage.
pub(super) struct Source {
    /// The text that the module's spans refer to. It has the user's lines, without comments.
    pub(super) text: String,
    pub(super) module: Module,
    pub(super) info: ModuleInfo,
}

impl Source {
    pub(super) fn read(text: &str, features: Features) -> Result<Self, Refusal> {
        check_nesting(text)?;
        // A comment that is never closed must stay an error.
        parse(text)?;
        let mut text = zeros::spell_out(&without_comments(text)?)?;
        let mut module = parse(&text)?;
        if !module.overrides.is_empty() {
            text = overrides_as_constants(&text, &module)?;
            module = parse(&text)?;
        }
        let info = validate(&module, &text, features)?;
        if let Some(Fault { why, span }) = miscompiled::find(&module, &info, &text) {
            return Err(refusal(why, Some(span.location(&text))));
        }
        Ok(Self { text, module, info })
    }

    /// The line in which a span begins, from 1.
    pub(super) fn line(&self, span: Span) -> u32 {
        span.location(&self.text).line_number
    }
}

/// Parses a shader. If it has other stages, drops all that no compute entry point uses.
pub(super) fn parse(text: &str) -> Result<Module, Refusal> {
    let mut module = naga::front::wgsl::parse_str(text)
        .map_err(|error| refusal(error.message(), error.location(text)))?;
    let entries = module.entry_points.len();
    module.entry_points.retain(|entry| entry.stage == ShaderStage::Compute);
    if module.entry_points.is_empty() {
        return Err(refusal("it has no compute entry point: mark a function `@compute`", None));
    }
    if module.entry_points.len() < entries {
        // `compact` needs a valid module, and keeps every constant that has a name.
        validate_with(&module, text, Capabilities::all())?;
        for (_, constant) in module.constants.iter_mut() {
            constant.name = None;
        }
        compact(&mut module, KeepUnused::No);
    }
    Ok(module)
}

pub(super) fn validate(
    module: &Module,
    text: &str,
    features: Features,
) -> Result<ModuleInfo, Refusal> {
    // This one is for `pack2x16float` and its relatives, which are core WGSL.
    let mut capabilities = Capabilities::SHADER_FLOAT16_IN_FLOAT32;
    capabilities.set(Capabilities::SUBGROUP | Capabilities::SUBGROUP_BARRIER, features.subgroups);
    let info = validate_with(module, text, capabilities | Capabilities::SHADER_FLOAT16)?;
    if !features.f16 && validate_with(module, text, capabilities).is_err() {
        let why = "this device has no `f16`: choose another device class or member (`on`), \
                   or read pairs of halves from `u32` with `unpack2x16float`";
        return Err(refusal(why, None));
    }
    Ok(info)
}

fn validate_with(
    module: &Module,
    text: &str,
    capabilities: Capabilities,
) -> Result<ModuleInfo, Refusal> {
    let mut validator = Validator::new(ValidationFlags::all(), capabilities);
    if capabilities.contains(Capabilities::SUBGROUP) {
        validator.subgroup_stages(naga::valid::ShaderStages::COMPUTE);
        validator.subgroup_operations(naga::valid::SubgroupOperationSet::all());
    }
    validator.validate(module).map_err(|error| {
        let mut why = error.to_string();
        let mut source = std::error::Error::source(error.as_inner());
        while let Some(error) = source {
            why = format!("{why}: {error}");
            source = error.source();
        }
        // The last span is the innermost one.
        refusal(&why, error.spans().last().map(|(span, _)| span.location(text)))
    })
}

/// Turns each `override` into a `const`. A program cannot set one, so it has its default value.
fn overrides_as_constants(text: &str, module: &Module) -> Result<String, Refusal> {
    let mut replacements = Vec::new();
    for (handle, declared) in module.overrides.iter() {
        // Those without a name are expressions of the others.
        let Some(name) = &declared.name else { continue };
        let span = module.overrides.get_span(handle);
        if declared.init.is_none() {
            let why = format!("use a uniform, or give a default value to `override {name}`");
            return Err(refusal(&why, Some(span.location(text))));
        }
        // Without its type, a constant would be abstract, and computed with 64 bits.
        let scalar = module.types[declared.ty].inner.scalar().ok_or_else(internal_error)?;
        let ty = match scalar.kind {
            ScalarKind::Bool => "bool".to_owned(),
            ScalarKind::Sint => format!("i{}", scalar.width * 8),
            ScalarKind::Uint => format!("u{}", scalar.width * 8),
            _ => format!("f{}", scalar.width * 8),
        };
        let start = span.to_range().ok_or_else(internal_error)?.start;
        let head = before_equals(&text[start..]).ok_or_else(internal_error)?;
        let lines: String = head.matches('\n').collect();
        replacements.push((start, head.len(), format!("const {name}: {ty} {lines}")));
    }
    replacements.sort_compact();
    let mut text = text.to_owned();
    for (start, len, head) in replacements.into_iter().rev() {
        text.replace_range(start..start + len, &head);
    }
    Ok(text)
}

/// The text before the first `=` that is in no attribute.
fn before_equals(text: &str) -> Option<&str> {
    let mut heads = text.match_indices('=').map(|(at, _)| &text[..at]);
    heads.find(|head| head.matches('(').count() == head.matches(')').count())
}

fn refusal(why: &str, location: Option<naga::SourceLocation>) -> Refusal {
    let mut why = truncate_for_error(why);
    if let Some(location) = location {
        // Writing to a string cannot fail.
        let _ = write!(why, " in line {}", location.line_number);
    }
    if let Some((_, advice)) = ADVICE.iter().find(|(words, _)| why.contains(words)) {
        why = format!("{why}; {advice}");
    }
    Refusal::Shader(why)
}

/// Words in naga's errors for what is not supported, and what to do instead.
const ADVICE: &[(&str, &str)] = &[
    ("FLOAT64", "use `f32`"),
    ("INT64", "use `i32` or `u32`"),
    ("Unable to cast", "numbers have at most 32 bits"),
    ("FLOAT32_ATOMIC", "use atomics of integers"),
    ("IMMEDIATES", "use a uniform"),
    ("`subgroups` enable-extension", "leave that line out"),
    ("can't be passed into functions", "pass an index instead"),
];
