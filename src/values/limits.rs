//! Limits and timeouts of requests, replies and the protocol between nodes.
//!
//! Each child module covers one mechanism and explains it; all constants are re-exported here.
//! Whatever exceeds a limit is rejected, dropped or postponed. The transport, the evaluators and
//! the storage have their own `limits.rs`.

pub mod asks;
pub mod convergence;
pub mod discovery;
pub mod holders;
pub mod leases;
pub mod logs;
pub mod overlay;
pub mod peers;
pub mod placement;
pub mod sizes;
pub mod transfers;

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

pub use self::asks::*;
pub use self::convergence::*;
pub use self::discovery::*;
pub use self::holders::*;
pub use self::leases::*;
pub use self::logs::*;
pub use self::overlay::*;
pub use self::peers::*;
pub use self::placement::*;
pub use self::sizes::*;
pub use self::transfers::*;

/// Deserializes a list of at most `MAX` items; for `#[serde(deserialize_with)]`. If the length
/// prefix is larger, fails before allocating. Use it for items that are much larger in memory than
/// on the wire, where a small message could otherwise exhaust memory.
pub(crate) fn at_most<'de, const MAX: usize, T, D>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct Items<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {MAX} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let len = list.size_hint().unwrap_or(0);
            if len > MAX {
                return Err(A::Error::invalid_length(len, &self));
            }
            let mut items = Vec::with_capacity(len);
            while let Some(item) = list.next_element()? {
                if items.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    deserializer.deserialize_seq(Items::<T, MAX>(PhantomData))
}
