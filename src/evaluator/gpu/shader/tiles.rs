//! Lets a shader run in *tiles*: parts of a dispatch that has more workgroups than a device takes.
//!
//! Each entry point becomes an ordinary function. A new entry point calls it with the built-in
//! values of the whole dispatch, which it computes from the *tile buffer*. That is a uniform of two
//! `vec3u`: the first workgroup of the tile, and the number of workgroups in the whole dispatch.
//!
//! This pass comes last, so the race detector sees the whole dispatch too.

use naga::{
    AddressSpace, ArraySize, BinaryOperator, Binding, BuiltIn, Expression, Function,
    GlobalVariable, Handle, Literal, Module, Range, ResourceBinding, Scalar, Span, Statement, Type,
    TypeInner, VectorSize,
};

use super::{CONTROL_GROUP, TILE_BINDING};

/// Adds the tile buffer, and wraps all entry points.
pub(in crate::evaluator::gpu) fn run_in_tiles(module: &mut Module) {
    let mut add_type = |inner| module.types.insert(Type { name: None, inner }, Span::UNDEFINED);
    let vector = add_type(TypeInner::Vector { size: VectorSize::Tri, scalar: Scalar::U32 });
    let two = const { std::num::NonZeroU32::new(2).expect("2 is not zero") };
    let tile = GlobalVariable {
        name: Some("evalmesh_tile".to_owned()),
        space: AddressSpace::Uniform,
        binding: Some(ResourceBinding { group: CONTROL_GROUP, binding: TILE_BINDING }),
        ty: add_type(TypeInner::Array { base: vector, size: ArraySize::Constant(two), stride: 16 }),
        init: None,
        memory_decorations: naga::MemoryDecorations::empty(),
    };
    let tile = module.global_variables.append(tile, Span::UNDEFINED);
    for entry in &mut module.entry_points {
        let mut inner = std::mem::take(&mut entry.function);
        entry.function.name = inner.name.take();
        entry.function.arguments.clone_from(&inner.arguments);
        let mut wrapper =
            Wrapper { function: &mut entry.function, tile, vector, size: entry.workgroup_size };
        let mut arguments = Vec::new();
        for (index, argument) in (0..).zip(&mut inner.arguments) {
            let base = wrapper.append(Expression::FunctionArgument(index));
            let TypeInner::Struct { members, .. } = &module.types[argument.ty].inner else {
                arguments.push(wrapper.in_whole_dispatch(base, argument.binding.take().as_ref()));
                continue;
            };
            let mut components = Vec::new();
            for (index, member) in (0..).zip(members) {
                let value = wrapper.append(Expression::AccessIndex { base, index });
                components.push(wrapper.in_whole_dispatch(value, member.binding.as_ref()));
            }
            arguments.push(wrapper.append(Expression::Compose { ty: argument.ty, components }));
        }
        let function = module.functions.append(inner, Span::UNDEFINED);
        let body = &mut entry.function.body;
        body.push(Statement::Call { function, arguments, result: None }, Span::UNDEFINED);
        body.push(Statement::Return { value: None }, Span::UNDEFINED);
    }
}

/// Builds a new entry point.
struct Wrapper<'a> {
    function: &'a mut Function,
    tile: Handle<GlobalVariable>,
    /// The type `vec3u`.
    vector: Handle<Type>,
    /// The size of a workgroup.
    size: [u32; 3],
}

impl Wrapper<'_> {
    /// What a built-in `value` would be if the dispatch were not split.
    fn in_whole_dispatch(
        &mut self,
        value: Handle<Expression>,
        binding: Option<&Binding>,
    ) -> Handle<Expression> {
        let offset = match binding {
            Some(Binding::BuiltIn(BuiltIn::NumWorkGroups)) => return self.load(ALL_WORKGROUPS),
            Some(Binding::BuiltIn(BuiltIn::WorkGroupId)) => self.load(FIRST_WORKGROUP),
            Some(Binding::BuiltIn(BuiltIn::GlobalInvocationId)) => {
                let size = self.size.map(|len| self.append(Expression::Literal(Literal::U32(len))));
                let size = Expression::Compose { ty: self.vector, components: size.to_vec() };
                let right = self.append(size);
                let left = self.load(FIRST_WORKGROUP);
                self.append(Expression::Binary { op: BinaryOperator::Multiply, left, right })
            }
            _ => return value,
        };
        self.append(Expression::Binary { op: BinaryOperator::Add, left: value, right: offset })
    }

    fn load(&mut self, index: u32) -> Handle<Expression> {
        let base = self.append(Expression::GlobalVariable(self.tile));
        let pointer = self.append(Expression::AccessIndex { base, index });
        self.append(Expression::Load { pointer })
    }

    fn append(&mut self, expression: Expression) -> Handle<Expression> {
        let is_computed = !expression.needs_pre_emit();
        let handle = self.function.expressions.append(expression, Span::UNDEFINED);
        if is_computed {
            let emit = Statement::Emit(Range::new_from_bounds(handle, handle));
            self.function.body.push(emit, Span::UNDEFINED);
        }
        handle
    }
}

// The elements of the tile buffer.
const FIRST_WORKGROUP: u32 = 0;
const ALL_WORKGROUPS: u32 = 1;
