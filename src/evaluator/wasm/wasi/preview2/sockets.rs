//! `wasi:sockets` without a network. Language runtimes import it whether or not a program uses it,
//! so it can be linked, and every attempt to create a socket or to look up a name is
//! `not-supported`.

use wasmtime::Result;
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, Linker, Val};

use super::super::super::termination::contract_violation;
use super::handles::Handle;
use super::{HasWasi, define, define_resource, wasi};
use crate::request::WasmAbi;

/// The resources that the package defines. Only a `network` can exist, so they share one type.
const RESOURCES: [&str; 6] = [
    "incoming-datagram-stream",
    "network",
    "outgoing-datagram-stream",
    "resolve-address-stream",
    "tcp-socket",
    "udp-socket",
];

struct Network;

/// A copy of `linker` with what the component imports of `wasi:sockets`. `None` if that is nothing.
///
/// The functions are not typed, so wasmtime copies their arguments. The store must limit that.
pub(in super::super::super) fn with_sockets<T: HasWasi>(
    linker: &Linker<T>,
    component: &Component,
) -> Result<Option<Linker<T>>> {
    let (engine, ty, mut extended) = (component.engine(), component.component_type(), None);
    for (name, import) in ty.imports(engine).filter(|(name, _)| name.starts_with("wasi:sockets/")) {
        let ComponentItem::ComponentInstance(instance) = import.ty else { continue };
        let interface = &mut extended.get_or_insert_with(|| linker.clone()).instance(name)?;
        for (name, export) in instance.exports(engine) {
            match export.ty {
                ComponentItem::Resource(_) if RESOURCES.contains(&name) => {
                    define_resource::<Network>(interface, name)?;
                }
                ComponentItem::ComponentFunc(_) if name == "instance-network" => {
                    define(interface, name, |cx, ()| {
                        wasi(cx)?.new_handle::<Network>(Handle::Network)
                    })?;
                }
                ComponentItem::ComponentFunc(_) => {
                    interface.func_new(name, |mut store, _, arguments, results| {
                        // A call that keeps a borrowed `network` ends in a trap. Answers of
                        // version 2 are shared with nodes that do so.
                        let must_trap = wasi(&mut store)?.abi == WasmAbi::V2;
                        for argument in arguments.iter().filter(|_| !must_trap) {
                            if let Val::Resource(borrowed) = argument {
                                borrowed.resource_drop(&mut store)?;
                            }
                        }
                        not_supported(results)
                    })?;
                }
                _ => {}
            }
        }
    }
    Ok(extended)
}

fn not_supported(results: &mut [Val]) -> Result<()> {
    let [result] = results else { return Err(contract_violation("there are no sockets")) };
    *result = Val::Result(Err(Some(Box::new(Val::Enum("not-supported".to_owned())))));
    Ok(())
}
