//! Enforces the memory and table limits of one evaluation, that is, one run of a wasm program.
//!
//! Invariant: a program never observes a limit of this node, because its result is shared with
//! nodes that have other limits. Growing beyond the maximum that the module itself declares returns
//! -1 to the program (`Ok(false)` here), as on any runtime. Growing beyond the node's limit ends
//! the evaluation with an error.

use wasmtime::{Error, ResourceLimiter};

use super::limits::{MAX_CORE_INSTANCES, MAX_TABLES, RunLimits};
use super::termination::Stop;
use crate::error::LimitHit;

/// A table element counts as one pointer.
const TABLE_ELEMENT_BYTES: u64 = size_of::<usize>() as u64;

/// Checks each growth of a memory or table.
pub(super) struct Limiter {
    memory_limit: u64,
    /// Bytes of linear memory, plus the GC heap that holds exception objects.
    memory_used: u64,
    elements_limit: u64,
    /// Elements of all tables so far.
    elements_used: u64,
}

impl Limiter {
    pub(super) fn new(limits: &RunLimits) -> Self {
        Self {
            memory_limit: limits.memory,
            memory_used: 0,
            elements_limit: limits.table_elements,
            elements_used: 0,
        }
    }

    /// By how many bytes the program's memory may still grow.
    pub(super) fn remaining_memory(&self) -> u64 {
        self.memory_limit.saturating_sub(self.memory_used)
    }

    /// The error that ends the evaluation. The `Stop` in it tells wasmtime's caller why.
    fn memory_limit_error(&self) -> Error {
        Error::new(Stop::from(LimitHit::Memory { bound: self.memory_limit }))
    }

    /// The table limit is reported as a memory limit, converted to bytes.
    fn table_limit_error(&self) -> Error {
        let bound = self.elements_limit.saturating_mul(TABLE_ELEMENT_BYTES);
        Error::new(Stop::from(LimitHit::Memory { bound }))
    }
}

impl ResourceLimiter for Limiter {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // `maximum` is what the module declares.
        if maximum.is_some_and(|maximum| desired > maximum) {
            return Ok(false);
        }
        let used = self.memory_used.saturating_add(desired.saturating_sub(current) as u64);
        if used > self.memory_limit {
            return Err(self.memory_limit_error());
        }
        self.memory_used = used;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, _: Error) -> wasmtime::Result<()> {
        // The machine is out of memory. Other nodes may not be, so the program must not see it.
        Err(self.memory_limit_error())
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        // For tables, `maximum` is the lower of the module's maximum and the capacity of the
        // pooling allocator. That capacity is configured to exceed `elements_limit`, so a maximum
        // within the limit must be the module's own.
        if maximum.is_some_and(|maximum| desired > maximum && maximum as u64 <= self.elements_limit)
        {
            return Ok(false);
        }
        let elements = self.elements_used.saturating_add(desired.saturating_sub(current) as u64);
        if elements > self.elements_limit {
            return Err(self.table_limit_error());
        }
        self.elements_used = elements;
        Ok(true)
    }

    fn table_grow_failed(&mut self, _: Error) -> wasmtime::Result<()> {
        Err(self.table_limit_error())
    }

    fn instances(&self) -> usize {
        // A component may consist of several core instances.
        MAX_CORE_INSTANCES as usize
    }

    fn tables(&self) -> usize {
        MAX_TABLES as usize
    }

    fn memories(&self) -> usize {
        // The multi-memory proposal is disabled.
        1
    }
}
