//! Tests of the decisions. The Python client's tests compare whole runs with numpy.

use super::*;
use crate::evaluator::gpu::shader;

const ID: &str = "@builtin(global_invocation_id) id: vec3u";

/// A shader with the input `a` in line 2 and the output `b` in line 3.
fn text(a: &str, b: &str, entry: &str) -> String {
    format!(
        "enable f16; struct Mixed {{ n: u32, x: f32 }} fn whole(id: vec3u) {{}}
        @group(0) @binding(0) var<storage> a: {a};
        @group(0) @binding(1) var<storage, read_write> b: {b};
        var<workgroup> w: u32; struct Ids {{ {ID} }} @compute @workgroup_size{entry}"
    )
}

fn variable(ty: &str) -> Variable {
    let body = if ty == "array<f16>" { "b = arrayLength(&a);" } else { "" };
    let text = text(ty, "u32", &format!("(1) fn main() {{ {body} }}"));
    shader::describe(&text).unwrap().variables.remove(0)
}

fn literals(shape: &[usize], numbers: impl IntoIterator<Item = f64>) -> Value {
    let data = numbers.into_iter().flat_map(f64::to_le_bytes).collect();
    Value::Array(Array { dtype: "number".to_owned(), shape: shape.to_vec(), data })
}

fn counting(shape: &[usize]) -> Value {
    literals(shape, (1..).map(|it: u32| f64::from(it)).take(count(shape)))
}

#[test]
fn a_shape_fits_a_type_or_is_refused_with_the_line() {
    let cases: &[(&str, &[usize], &str)] = &[
        ("array<f32>", &[2, 3], "24 bytes of (2, 3)"),
        ("array<vec4f>", &[2, 3, 4], "96 bytes of (2, 3)"),
        ("array<vec4f>", &[8], "32 bytes of (2,)"),
        ("array<vec4f>", &[4, 8], "takes (..., 4) (`a` is in line 2"),
        ("array<vec3f>", &[4, 3], "64 bytes of (4,)"),
        ("array<vec3f>", &[12], "takes (..., 3)"),
        ("mat3x3f", &[9], "48 bytes of (3,)"),
        ("array<u32, 4>", &[5], "takes (4)"),
        ("u32", &[2], "one number"),
        ("array<f32>", &[3, 0], "empty"),
        ("array<f16>", &[3], "`arrayLength` would give 4"),
        ("Mixed", &[2], "takes `a.n`, `a.x`"),
    ];
    for (ty, shape, expected) in cases {
        let found = match variable(ty).pack(&[("a", &counting(shape))]) {
            Ok((buffer, elements)) => format!("{} bytes of {}", buffer.len(), show(&elements)),
            Err(refusal) => refusal.to_string(),
        };
        assert!(found.contains(expected), "{ty} {shape:?}: {found}");
    }
}

#[test]
fn a_literal_must_fit_its_type() {
    for (ty, good, bad) in [
        ("u32", 4_294_967_295.0, -1.0),
        ("u32", 2.0, 2.5),
        ("i32", -2_147_483_648.0, 2_147_483_648.0),
        ("i32", 0.0, f64::NAN),
        ("f32", f64::INFINITY, 1e39),
        ("f16", 0.1, 70_000.0),
    ] {
        let fits = |number| variable(ty).pack(&[("a", &literals(&[], [number]))]).is_ok();
        assert!(fits(good) && !fits(bad), "{ty}");
    }
}

#[test]
fn a_list_is_refused_if_the_shader_would_see_other_numbers() {
    let one = 1_f32.to_bits();
    let cases: &[(&str, Scalar, &[u32], bool)] = &[
        ("array<f32>", Scalar::U32, &[4], false),
        ("array<u32>", Scalar::F32, &[one], false),
        ("array<i32>", Scalar::U32, &[4], true),
        ("array<u32>", Scalar::I32, &[u32::MAX], false),
        ("Mixed", Scalar::U32, &[4, one, 7], true),
        ("Mixed", Scalar::U32, &[4, 1], false),
        ("array<vec3u>", Scalar::U32, &[1, 2, 3, 0, 4, 5, 6, 0], true),
        ("array<vec3u>", Scalar::U32, &[1, 2, 3, 1], true),
        ("array<vec3u>", Scalar::U32, &[1, 2, 3, 4, 5, 6], false),
    ];
    for (ty, given, words, fits) in cases {
        let list: Vec<_> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        assert_eq!(
            variable(ty).check_list("a", *given, &list, true).is_ok(),
            *fits,
            "{ty} {words:?}"
        );
    }
}

#[test]
fn the_grid_follows_from_the_output_unless_that_is_in_doubt() {
    let group = "@builtin(workgroup_id) id: vec3u";
    let cases: &[(&str, &str, &str, &[usize], &str)] = &[
        ("8", ID, "b[id.x] = 1;", &[5, 20], "[13, 1, 1]"),
        ("8", ID, "b[id.y * 20 + id.x] = 1;", &[5, 20], "[3, 5, 1]"),
        ("8", "ids: Ids", "let p = vec3i(ids.id).yx; b[p.x * 20 + p.y] = 1;", &[5, 20], "[3, 5"),
        ("8, 2", ID, "b[(id.z * 5 + id.y) * a[19] + id.x] = 1;", &[7, 5, 20], "[3, 3, 7]"),
        ("1", group, "b[id.y * 20 + id.x] = 1;", &[5, 20], "[20, 5, 1]"),
        ("8", ID, "b[id.x * 9 + id.y] = 1;", &[9, 9], "[2, 9, 1]"),
        ("1", "", "for (var i = 1; i < 8; i++) { b[i] += b[i - 1]; }", &[8], "[1, 1, 1]"),
        ("8", ID, "b[id.x * 20 + id.y] = 1;", &[5, 20], "[1, 20, 1]"),
        ("8", ID, "let c = vec2(id.x, id.y); b[c.y + c.x * 9] = 1;", &[5, 9], "[1, 9, 1]"),
        ("8", ID, "b[(id.y * 5 + id.z) * 20 + id.x] = 1;", &[7, 5, 20], "[3, 7, 5]"),
        ("8", ID, "b[id.x * a[0] + id.y] = 1;", &[20, 1], "[3, 1, 1]"),
        ("8", ID, "b[id.y * 65535 * 8 + id.x] = 1;", &[5, 20], "just one element"),
        ("8", ID, "b[id.y * a[4] + id.x] = 1;", &[5, 20], "just one element"),
        ("8, 8", ID, "b[id.x] = 1;", &[100], "runs in 2 dimensions"),
        ("8", ID, "whole(id); b[id.x] = 1;", &[100], "uses the whole id"),
        ("8", ID, "b[id.x] = id.y;", &[5, 20], "just one element"),
        ("8", ID, "b[id.x / 8] = w;", &[8], "just one element"),
        ("8", ID, "b[id.x * 2] = 1;", &[8], "just one element"),
        ("8", ID, "b[id.x - 1] = 1;", &[8], "just one element"),
        ("8", ID, "b[id.x] = 1; b[a[id.x]] = 2;", &[8], "just one element"),
        ("8", ID, "b[id.x] = 1; put(); } fn put() { b[0] = 1;", &[8], "just one element"),
        ("8, 8", group, "b[id.y * 8 + id.x] = 1;", &[8, 8], "just one element"),
        ("8", ID, "whole(id); atomicAdd(&b[id.x], 1u);", &[8], "uses the whole id"),
        ("8", ID, "atomicAdd(&b[a[id.x]], 1u);", &[8], "just one element"),
    ];
    for (size, parameter, body, shape, expected) in cases {
        let b = if body.contains("atomic") { "array<atomic<u32>>" } else { "array<u32>" };
        let text = text("array<u32>", b, &format!("({size}) fn main({parameter}) {{ {body} }}"));
        let interface = shader::describe(&text).unwrap();
        let arguments = Arguments {
            inputs: [("a".to_owned(), counting(&[64]))].into(),
            outputs: [("b".to_owned(), Extent::Shape(shape.to_vec()))].into(),
            ..Arguments::default()
        };
        let bound = interface.bind(&arguments).unwrap();
        let found = format!("{:?}", Grid::OfOutputs.workgroups(&interface.entries[0], &bound));
        assert!(found.contains(expected), "{body}: {found}");
    }
}

#[test]
fn an_npy_file_of_another_length_is_refused() {
    let array = Array { dtype: "float16".to_owned(), shape: vec![3], data: "abcdef".into() };
    let file = npy::write(&array).unwrap();
    assert_eq!(npy::read(&file), Ok(array));
    assert!((0..file.len()).all(|len| npy::read(&file.slice(..len)).is_err()));
    assert!(npy::read(&file.repeat(2).into()).is_err());
}
