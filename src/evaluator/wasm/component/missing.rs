//! The imports of a component that the host does not provide.
//!
//! Toolchains import whole worlds, such as `wasi:http`, whether or not a program uses them. So such
//! an import is linked, and calling it is a trap.

use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, Linker, LinkerInstance, ResourceType};
use wasmtime::{Engine, Result};

use super::super::store_data::StoreData;
use super::super::termination::contract_violation;
use super::provides;

/// The type of all missing resources. No function returns one.
struct Missing;

/// A copy of `linker` with the component's missing imports. `None` if it has none.
///
/// The functions are not typed, so wasmtime copies their arguments. The store must limit that.
pub(super) fn with_traps(
    linker: &Linker<StoreData>,
    component: &Component,
) -> Result<Option<Linker<StoreData>>> {
    let engine = component.engine();
    let mut definer = Definer { engine, resources: Vec::new() };
    let mut extended = None;
    for (name, import) in component.component_type().imports(engine) {
        match import.ty {
            ComponentItem::ComponentInstance(interface) if provides(name) => {
                for (_, export) in interface.exports(engine) {
                    if let ComponentItem::Resource(resource) = export.ty {
                        definer.resources.push(resource);
                    }
                }
            }
            // Another name for a type needs nothing of the host.
            ComponentItem::Type(_) => {}
            ComponentItem::Resource(resource) if definer.resources.contains(&resource) => {}
            item => {
                let root = &mut extended.get_or_insert_with(|| linker.clone()).root();
                definer.define(root, name, name, item)?;
            }
        }
    }
    Ok(extended)
}

struct Definer<'a> {
    engine: &'a Engine,
    /// The resources so far. An interface also lists those that it uses of earlier ones, and they
    /// must keep their types.
    resources: Vec<ResourceType>,
}

impl Definer<'_> {
    /// Defines `item`, which is the component's `import` or a part of it.
    fn define(
        &mut self,
        parent: &mut LinkerInstance<'_, StoreData>,
        import: &str,
        name: &str,
        item: ComponentItem,
    ) -> Result<()> {
        match item {
            ComponentItem::ComponentInstance(interface) => {
                let instance = &mut parent.instance(name)?;
                for (name, export) in interface.exports(self.engine) {
                    self.define(instance, import, name, export.ty)?;
                }
            }
            ComponentItem::Resource(resource) if !self.resources.contains(&resource) => {
                self.resources.push(resource);
                parent.resource(name, ResourceType::host::<Missing>(), |_, _| Ok(()))?;
            }
            ComponentItem::ComponentFunc(_) => {
                let called = format!("it called `{name:.100}` of `{import:.100}`");
                parent.func_new(name, move |_, _, _, _| {
                    let why = "the sandbox does not provide that import, and has no network";
                    Err(contract_violation(why).context(called.clone()))
                })?;
            }
            _ => {}
        }
        Ok(())
    }
}
