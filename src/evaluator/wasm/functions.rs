//! Calls the exported functions of core wasm modules that are not WASI commands. The `run` module
//! uses this to evaluate a *request*: a program with its arguments and standard input. There are
//! two calling conventions, and with both the result becomes the program's standard output.
//!
//! A *bytes function* receives the request's standard input. The host calls the module's
//! `alloc(len)`, copies the input to the returned address, and calls one of these:
//!
//! - `run(ptr, len) -> i64` returns the location of its output as `ptr << 32 | len`.
//! - `filter(ptr, len) -> i32` returns 1 to accept the input and 0 to reject it.
//! - `observe(ptr, len)` returns nothing.
//!
//! A *numeric function* receives the request's arguments, parsed by the types of its parameters.
//! Each result is printed on a line: integers as signed, floats as the shortest decimal that
//! round-trips, and every NaN as `NaN`.

use std::fmt::Write as _;

use bytes::Bytes;
use smallvec::SmallVec;
use wasmtime::{
    Error, Extern, Func, FuncType, Instance, ModuleExport, Result, Store, Val, ValType,
};

use super::program::{BytesCall, BytesFunction, NumericCall};
use super::store_data::StoreData;
use super::termination::{Stop, contract_violation};
use crate::error::{LimitHit, Refusal};

/// The output of a filter that returns 1.
pub(in crate::evaluator) const ACCEPTED: &[u8] = b"1\n";
/// The output of a filter that returns 0.
pub(in crate::evaluator) const REJECTED: &[u8] = b"0\n";

/// Calls a bytes function and returns its output. A pointer outside the module's memory is a trap,
/// and a result of `run` with more than `max_output` bytes is a limit error.
pub(super) fn call_with_bytes(
    store: &mut Store<StoreData>,
    instance: Instance,
    call: &BytesCall,
    input: &[u8],
    max_output: u64,
) -> Result<Bytes> {
    // Not expected: `call` holds exports that were already found in this module.
    let missing = || contract_violation("an export is missing");
    let export = |store: &mut Store<StoreData>, export| {
        instance.get_module_export(store, export).ok_or_else(missing)
    };
    let alloc =
        export(store, &call.alloc)?.into_func().ok_or_else(missing)?.typed::<u32, u32>(&*store)?;
    let memory = export(store, &call.memory)?.into_memory().ok_or_else(missing)?;
    let function = export(store, &call.function)?.into_func().ok_or_else(missing)?;
    let len = u32::try_from(input.len())
        .map_err(|_| contract_violation("the input is larger than any memory"))?;
    let ptr = alloc.call(&mut *store, len)?;
    let input_range = checked_range(ptr, len, memory.data_size(&*store))
        .ok_or_else(|| contract_violation("alloc: outside its memory"))?;
    memory.data_mut(&mut *store)[input_range].copy_from_slice(input);
    let output_location = match call.kind {
        BytesFunction::Run => {
            function.typed::<(u32, u32), u64>(&*store)?.call(&mut *store, (ptr, len))?
        }
        BytesFunction::Filter => {
            let filter = function.typed::<(u32, u32), u32>(&*store)?;
            return match filter.call(&mut *store, (ptr, len))? {
                0 => Ok(Bytes::from_static(REJECTED)),
                1 => Ok(Bytes::from_static(ACCEPTED)),
                _ => Err(contract_violation("filter: a verdict other than 0 and 1")),
            };
        }
        BytesFunction::Observe => {
            function.typed::<(u32, u32), ()>(&*store)?.call(&mut *store, (ptr, len))?;
            return Ok(Bytes::new());
        }
    };
    #[expect(clippy::cast_possible_truncation, reason = "the two halves of the result")]
    let (ptr, len) = ((output_location >> 32) as u32, output_location as u32);
    let data = memory.data(&*store);
    let output_range = checked_range(ptr, len, data.len())
        .ok_or_else(|| contract_violation("run: a result outside its memory"))?;
    if u64::from(len) > max_output {
        return Err(Error::new(Stop::from(LimitHit::Output { bound: max_output })));
    }
    Ok(Bytes::copy_from_slice(&data[output_range]))
}

/// The range of `len` bytes at an address. `None` if it does not fit into a memory of this size.
fn checked_range(ptr: u32, len: u32, memory_size: usize) -> Option<std::ops::Range<usize>> {
    let (start, end) = (ptr as usize, (ptr as usize).checked_add(len as usize)?);
    (end <= memory_size).then_some(start..end)
}

/// Parses arguments by the types of the parameters.
pub(super) fn parse_arguments(ty: &FuncType, args: &[String]) -> Result<Vec<Val>, Refusal> {
    if ty.params().len() != args.len() {
        let why = format!("it takes {} and got {}", ty.params().len(), args.len());
        return Err(Refusal::Arguments(why));
    }
    ty.params().zip(args).map(|(ty, text)| parse_number(&ty, text)).collect()
}

/// Parses a number. Integers may be signed or unsigned, and NaNs are made canonical. An error
/// quotes only the start of the text.
fn parse_number(ty: &ValType, text: &str) -> Result<Val, Refusal> {
    let value = match ty {
        ValType::I32 => text
            .parse::<i32>()
            .ok()
            .or_else(|| text.parse::<u32>().ok().map(u32::cast_signed))
            .map(Val::I32),
        ValType::I64 => text
            .parse::<i64>()
            .ok()
            .or_else(|| text.parse::<u64>().ok().map(u64::cast_signed))
            .map(Val::I64),
        ValType::F32 => text
            .parse::<f32>()
            .ok()
            .map(|x| Val::F32(if x.is_nan() { f32::NAN } else { x }.to_bits())),
        ValType::F64 => text
            .parse::<f64>()
            .ok()
            .map(|x| Val::F64(if x.is_nan() { f64::NAN } else { x }.to_bits())),
        _ => None,
    };
    value.ok_or_else(|| {
        Refusal::Arguments(format!("`{}` is not {ty}", &text[..text.floor_char_boundary(64)]))
    })
}

/// The function that an entry point has found in the instance's module.
pub(super) fn exported(
    store: &mut Store<StoreData>,
    instance: Instance,
    export: &ModuleExport,
) -> Result<Func> {
    let function = instance.get_module_export(store, export).and_then(Extern::into_func);
    function.ok_or_else(|| contract_violation("the entry point is missing"))
}

/// Calls a numeric function and returns its results as text, one per line.
pub(super) fn call_with_numbers(
    store: &mut Store<StoreData>,
    instance: Instance,
    call: &NumericCall,
    args: &[Val],
) -> Result<Bytes> {
    // An export of that name with another type is no initializer.
    if let Some(export) = &call.initialize
        && let Ok(initialize) = exported(store, instance, export)
        && let Ok(initialize) = initialize.typed::<(), ()>(&*store)
    {
        initialize.call(&mut *store, ())?;
    }
    let function = exported(store, instance, &call.function)?;
    let mut results: SmallVec<Val, 2> = call.ty.results().map(|_| Val::I32(0)).collect();
    function.call(store, args, &mut results)?;
    let mut text = String::new();
    for result in &results {
        let line = match result {
            Val::I32(value) => writeln!(text, "{value}"),
            Val::I64(value) => writeln!(text, "{value}"),
            Val::F32(bits) => writeln!(text, "{}", f32::from_bits(*bits)),
            Val::F64(bits) => writeln!(text, "{}", f64::from_bits(*bits)),
            _ => Ok(()),
        };
        line?;
    }
    Ok(text.into())
}
