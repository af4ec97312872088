//! What a caller needs to know of a shader: the layout of its buffers, and its entry points.
//!
//! A worker derives it from the text (`shader/describe`), and `arrays` checks arguments against it.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Interface {
    /// In the order of their groups and bindings.
    pub(crate) variables: Vec<Variable>,
    pub(super) entries: Vec<EntryPoint>,
    /// Whether it passes the static checks of the class `Portable`.
    pub(crate) is_portable: bool,
}

impl Interface {
    #[cfg(feature = "cli")]
    pub(crate) fn may_read_y(&self, entry: &str) -> bool {
        self.entries.iter().any(|it| it.name == entry && (it.dimensions > 1 || it.uses_whole_id))
    }

    /// Whether its invocations need not correspond to the elements that they write.
    #[cfg(feature = "cli")]
    pub(crate) fn may_scatter(&self, entry: &str) -> bool {
        self.entries.iter().any(|it| it.name == entry && it.takes_ids && it.own_index.is_none())
    }
}

/// A variable that a buffer is bound to.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) group: u32,
    pub(crate) binding: u32,
    pub(super) line: u32,
    pub(crate) is_writable: bool,
    /// Whether its own type is an array.
    pub(super) is_array: bool,
    /// Whether the shader calls `arrayLength` on it.
    pub(super) is_measured: bool,
    /// The size of its type, in which a runtime-sized array has one element.
    pub(super) bytes: usize,
    /// Where its runtime-sized array begins, if it has one.
    pub(super) tail: Option<usize>,
    pub(super) fields: Vec<Field>,
}

impl Variable {
    /// The path of its numbers, unless it has several members.
    #[cfg(feature = "cli")]
    pub(crate) fn only_field(&self) -> Option<&str> {
        if let [only] = &self.fields[..] { Some(&only.path) } else { None }
    }

    #[cfg(feature = "cli")]
    pub(crate) fn has_elements_of_two_bytes(&self) -> bool {
        self.fields.iter().any(|field| field.axes.first().is_some_and(|axis| axis.stride == 2))
    }
}

/// The numbers of a variable, or of one member of its structures, seen as a strided array.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Field {
    /// For example `bodies.mass` for `bodies: array<Body>`.
    pub(super) path: String,
    pub(super) scalar: Scalar,
    pub(super) is_atomic: bool,
    /// Of its first number, in bytes.
    pub(super) offset: usize,
    /// One for each index that the shader needs to reach a number, the outermost first.
    pub(super) axes: Vec<Axis>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Axis {
    /// `None` for a runtime-sized array, which is always the outermost axis.
    pub(super) len: Option<usize>,
    /// In bytes.
    pub(super) stride: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scalar {
    U32,
    I32,
    F32,
    F16,
}

impl fmt::Display for Scalar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::U32 => "u32",
            Self::I32 => "i32",
            Self::F32 => "f32",
            Self::F16 => "f16",
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EntryPoint {
    pub(super) name: String,
    pub(super) workgroup_size: [u32; 3],
    /// How many of x, y and z its workgroups span, or it reads of its ids.
    pub(super) dimensions: usize,
    /// How many it reads of its ids. Further workgroups would repeat the work of others.
    pub(super) read_dimensions: usize,
    /// Whether it uses an id as a whole vector, and so may have more dimensions.
    pub(super) uses_whole_id: bool,
    /// Whether it takes the id of its workgroup, or a global one.
    pub(super) takes_ids: bool,
    /// `None` unless each invocation is known to write only the element that its id names.
    pub(super) own_index: Option<OwnIndex>,
}

/// A sum of multiples of x, y and z, by the factors that each is multiplied with. For
/// `id.y * width + id.x`, x has no factor, y has one, and z is `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwnIndex(pub(super) [Option<Vec<Factor>>; 3]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Factor {
    Constant(u32),
    /// The number of 32 bits at this byte of a buffer.
    Input {
        group: u32,
        binding: u32,
        offset: u32,
        is_float: bool,
    },
}
